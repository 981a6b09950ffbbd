"""Refuses the requests that would remove protected messages, by this node's catalog."""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused, protection_refusal
from node.store.metadata.protection import Protection, records_protection, subscription_protection
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.admin_pb2 import RedriveRequest


def refusal_by(protection: Protection, consequence: str = "") -> RequestRefused:
    """`consequence` says what a request would do, if its name does not."""
    text = protection.text()
    return protection_refusal(f"{consequence}, but {text}" if consequence else text)


def require_unprotected_records(catalog: TopicTables, topic: Topic) -> None:
    """Raises RequestRefused."""
    if (protection := records_protection(catalog, topic)) is not None:
        raise refusal_by(protection)


def require_unprotected(catalog: TopicTables, row: Subscription | None) -> None:
    """Raises RequestRefused. A missing subscription is left for the caller to report."""
    if row is not None and (protection := subscription_protection(catalog, row)) is not None:
        raise refusal_by(protection)


def require_discardable(catalog: TopicTables, topic: Topic, request: RedriveRequest) -> None:
    """Raises RequestRefused if the topic or queue that holds the dead letters is protected."""
    if holder := request.kept_by or request.subscription:
        require_unprotected(catalog, catalog.subscription_by_name(topic.number, holder))
    else:
        require_unprotected_records(catalog, topic)
