"""Answers what services need to know about the topics that a mirror has made read-only."""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.mirrors.model import MirrorPhase
from node.store.metadata.topics.model import Subscription
from node.store.replica.local import LocalReplica

_SWITCHING_PHASES = MirrorPhase.RELEASING, MirrorPhase.HANDED_OVER


def read_only_refusal(catalog: TopicCatalog, number: int) -> RequestRefused | None:
    """Returns the error for a write or a consumer, if the topic is read-only."""
    topic = catalog.topic(number) if catalog.mirrors else None
    why = None if topic is None else catalog.why_read_only(topic)
    return None if why is None else RequestRefused("READ_ONLY", why)


def require_writable(catalog: TopicCatalog, number: int) -> None:
    """Raises RequestRefused READ_ONLY."""
    if (refusal := read_only_refusal(catalog, number)) is not None:
        raise refusal


def read_only_state(catalog: TopicCatalog) -> tuple[int, ...]:
    """Returns a value that changes whenever topics become read-only or writable."""
    rows = (row for row in catalog.mirrors.values() if row.phase in _SWITCHING_PHASES)
    return tuple(value for row in rows for value in (row.number, row.topics))


def id_in(machine: PartitionMachine, row: Subscription) -> str:
    """Returns the id under which a partition knows a subscription. A mirrored partition uses the
    source cluster's ids until it is promoted."""
    if machine.mirror.role == Role.COPY and row.source_id:
        return row.source_id
    return row.subscription_id


def stored_id(catalog: TopicCatalog, local: LocalReplica, subscription_id: str) -> str:
    """Works like `id_in`, for the id that the subscription has in this cluster."""
    machine = local.store.machine
    is_copy = machine.mirror.role == Role.COPY
    row = catalog.subscription_by_id(subscription_id) if is_copy else None
    return subscription_id if row is None else id_in(machine, row)
