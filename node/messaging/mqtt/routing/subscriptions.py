"""Reads and changes the subscriptions of persistent sessions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from node.base.filters.topic_filters import SHARE_PREFIX
from node.base.rpc.call import Call
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.routing.shares import share_name
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.routing.barrier import TopologyBarrier
from node.store.metadata.routing.filter_index import FILTERS_ATTRIBUTE, decode_filters
from node.store.metadata.topics.names import escape
from node.v1.mqtt_filters_pb2 import StoredFilter, StoredFilters

# These apply to one session. They bound the catalog's work when it is changed or deleted.
SUBSCRIPTIONS_MAX = 1_000
WILDCARDS_MAX = 2_000
SUBSCRIPTION_BYTES_MAX = 56 << 10
_FRAMING_BYTES = 3  # of one stored filter


class MqttSubscription(NamedTuple):
    """Holds a valid filter, which may be a shared one, and its options."""

    filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    identifier: int = 0


@dataclass(slots=True, eq=False)
class ChangeFence:
    """Keeps the changes of one connection from following those of its successors.

    A change is derived only while the connection holds its client id, and applies only to the
    revision that it was derived from. Any write of a successor therefore fences it. A successor
    writes even without a change if a connection has become doubtful since the latest write.
    """

    check_held: Callable[[], None]  # raises RequestRefused
    doubtful_epoch: int
    is_unsettled: bool = False  # A change may still apply, so the connection must end as doubtful.


class SessionSubscriptions:
    """Checks no rights. A change returns when every node routes by it, or raises RequestRefused."""

    def __init__(self, declarations: QueueDeclarations, barrier: TopologyBarrier) -> None:
        self._declarations = declarations
        self._barrier = barrier

    def of(self, queue: NamedQueue) -> list[MqttSubscription]:
        """Returns the subscriptions of a session's queue by this node's catalog, oldest first."""
        current = self._declarations.directory.get(queue.key)
        if current is None or current.subscription_id != queue.subscription_id:
            return []
        return subscriptions_of(current)

    async def add(
        self, queue: NamedQueue, wanted: Sequence[MqttSubscription], fence: ChangeFence, call: Call
    ) -> list[RequestRefused | None]:
        """Adds or replaces subscriptions, and returns a refusal for each that exceeds a limit.
        It rarely writes if the session has them all. Join a shared one first."""
        refusals: list[RequestRefused | None] = []

        def change(filters: dict[str, StoredFilter]) -> None:
            usage = _Usage()
            for one in filters.values():
                usage = usage.changed(None, one)
            refusals.clear()
            for one in map(_stored, wanted):
                after = usage.changed(filters.get(one.filter), one)
                refusals.append(refused := after.refusal())
                if refused is None:
                    usage, filters[one.filter] = after, one

        await self._change(queue, change, fence, call)
        return refusals

    async def remove(
        self, queue: NamedQueue, unwanted: Sequence[str], fence: ChangeFence, call: Call
    ) -> None:
        """Removes the subscriptions that have these filters, if any."""

        def change(filters: dict[str, StoredFilter]) -> None:
            for one in unwanted:
                filters.pop(one, None)

        await self._change(queue, change, fence, call)

    async def _change(
        self,
        queue: NamedQueue,
        change: Callable[[dict[str, StoredFilter]], None],
        fence: ChangeFence,
        call: Call,
    ) -> None:
        def derive(attribute: bytes) -> bytes:
            fence.check_held()
            filters = {one.filter: one for one in decode_filters(attribute).filters}
            change(filters)
            stored = StoredFilters(filters=filters.values(), fenced_epoch=fence.doubtful_epoch)
            if (value := stored.SerializeToString()) != attribute:
                fence.is_unsettled = True
            return value

        await self._declarations.set_attribute(queue, FILTERS_ATTRIBUTE, derive, call)
        fence.is_unsettled = False
        # Even without a change, because the connection that made it may not have waited for this.
        await self._barrier.spread()


def subscriptions_of(queue: NamedQueue) -> list[MqttSubscription]:
    return [
        MqttSubscription(one.filter, one.qos, one.no_local, one.retain_as_published, one.identifier)
        for one in decode_filters(queue.attributes.get(FILTERS_ATTRIBUTE, b"")).filters
    ]


def _stored(wanted: MqttSubscription) -> StoredFilter:
    is_shared = wanted.filter.startswith(SHARE_PREFIX)
    share_queue = escape(share_name(wanted.filter)) if is_shared else ""
    return StoredFilter(**wanted._asdict(), share_queue=share_queue)


class _Usage(NamedTuple):
    subscriptions: int = 0
    wildcards: int = 0
    size_bytes: int = 0

    def changed(self, old: StoredFilter | None, new: StoredFilter) -> _Usage:
        if old is not None:
            return self._replace(size_bytes=self.size_bytes + new.ByteSize() - old.ByteSize())
        return _Usage(
            self.subscriptions + 1,
            self.wildcards + new.filter.count("+") + new.filter.count("#"),
            self.size_bytes + new.ByteSize() + _FRAMING_BYTES,
        )

    def refusal(self) -> RequestRefused | None:
        for what, used, most in (
            ("subscriptions", self.subscriptions, SUBSCRIPTIONS_MAX),
            ("wildcards", self.wildcards, WILDCARDS_MAX),
            ("filter_bytes", self.size_bytes, SUBSCRIPTION_BYTES_MAX),
        ):
            if used > most:
                text = f"a persistent session can have at most {most} {what.replace('_', ' ')}"
                return RequestRefused("QUOTA", text, limit=(f"mqtt_session_{what}", most))
        return None
