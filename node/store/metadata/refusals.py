"""Builds the replies with which the catalog refuses a command, which has then changed nothing."""

from __future__ import annotations

from functools import partial

from cluster.controller.commands import CatalogReason, CatalogRefused
from node.store.metadata.topics.commands import TopicReason


def refusal(reason: str, message: str) -> CatalogRefused:
    return CatalogRefused(reason=reason, message=message)


# The proposer of a stale command had an outdated catalog, and tries again with a current one.
stale = partial(refusal, CatalogReason.STALE)
over_limit = partial(refusal, CatalogReason.QUOTA)
conflict = partial(refusal, CatalogReason.OPERATION_CONFLICT)
bad_config = partial(refusal, CatalogReason.BAD_CONFIG)
already_exists = partial(refusal, CatalogReason.ALREADY_EXISTS)
bad_name = partial(refusal, TopicReason.BAD_NAME)
