"""Offers adapters the catalog's rules for policies and declarations. None of them needs a cluster.

An import uses them to check and compare definitions before it sends any.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from node.store.metadata.policies.checks import check_policy as check_policy
from node.store.metadata.policies.matching import Matched, PolicySet, Subject
from node.store.metadata.policies.matching import ResourceKind as ResourceKind
from node.store.metadata.policies.matching import lifts_protection as lifts_protection
from node.store.metadata.policies.matching import matched_kinds as matched_kinds
from node.store.metadata.policies.patterns import TooManySteps as TooManySteps
from node.store.metadata.policies.patterns import UnstoredPattern as UnstoredPattern
from node.store.metadata.policies.patterns import check_new_pattern as check_new_pattern
from node.store.metadata.policies.patterns import compile_pattern as compile_pattern
from node.store.metadata.policies.precedence import QUEUE_FIELDS, combine, values_of, with_source
from node.store.metadata.policies.precedence import STORAGE_FIELDS as STORAGE_FIELDS
from node.store.metadata.policies.queue_types import (
    differences_from_rabbitmq as differences_from_rabbitmq,
)
from node.store.metadata.policies.queue_types import skipped_kinds as skipped_kinds
from node.store.metadata.policies.subjects import queue_kind as queue_kind
from node.store.metadata.routing.model import BINDINGS_PER_COMMAND_MAX as BINDINGS_PER_COMMAND_MAX
from node.store.metadata.topics.delivery_controls import with_kept_controls as with_kept_controls
from node.store.metadata.topics.queue_settings import refuse_other_config as refuse_other_config
from node.store.metadata.topics.subscription_settings import (
    RETRY_DELAY_MS_MAX as RETRY_DELAY_MS_MAX,
)
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import QueueConfig

_FOLDED_FIELDS = [name for name in QUEUE_FIELDS if name in QueueConfig.DESCRIPTOR.fields_by_name]


class ExchangePolicies:
    """Finds the policy and the operator policy of exchanges."""

    def __init__(self, policies: Iterable[pb.Policy]) -> None:
        self._policies = PolicySet(policies)

    def of(self, namespace: str, name: str) -> tuple[pb.Policy | None, pb.Policy | None]:
        subject = Subject(namespace, name, ResourceKind.EXCHANGE) if name else None
        return self._policies.matching(subject)


def merged_values(policy: pb.Policy | None, operator: pb.Policy | None) -> dict[str, Any]:
    """Returns what the two policies give a resource that has no settings of its own."""
    fields = pb.PolicySettings.DESCRIPTOR.fields_by_name
    settings = combine({}, Matched(policy, operator), fields, own={})
    return {name: one.value for name, one in settings.items()}


def folded_settings(
    config: QueueConfig, policy: pb.Policy | None, operator: pb.Policy | None
) -> QueueConfig | None:
    """Returns the values that policies add to a queue's declared ones or put in their place."""
    own = values_of(config, _FOLDED_FIELDS)
    settings = combine(
        with_source(own, pb.SETTING_SOURCE_OWN),
        Matched(policy, operator),
        _FOLDED_FIELDS,
        own=own,
        is_quorum=config.shows_delivery_count,
    )
    values = {name: one.value for name, one in settings.items() if one.value != own.get(name)}
    if "dead_letter_exchange" not in settings:
        values.pop("dead_letter_routing_key", None)
    elif "dead_letter_routing_key" in values:
        values["dead_letter_exchange"] = settings["dead_letter_exchange"].value
    return QueueConfig(**values) if values else None
