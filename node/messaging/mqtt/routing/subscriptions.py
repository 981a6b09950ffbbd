"""Reads and changes the subscriptions of persistent MQTT sessions.

They are stored in the catalog, as one attribute of the session's queue. A request with many filters
is divided into *portions*, each of which rewrites the attribute once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from node.base.filters.topic_filters import SHARE_PREFIX
from node.base.rpc.call import Call
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.routing.shares import share_name
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.routing.service import RoutingCore
from node.store.metadata.routing.filter_index import (
    FILTERS_ATTRIBUTE,
    FILTERS_BYTES_MAX,
    count_wildcards,
    decode_filters,
    encoded_filters,
    portions,
)
from node.store.metadata.topics.names import escape
from node.v1.mqtt_filters_pb2 import OpaqueFilters, StoredFilter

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
    """Prevents a connection's delayed change from overwriting that of the client's next connection.

    A connection computes a new attribute only while it holds its client id, and the write succeeds
    only if the attribute is still the one that it has read. Any write of the next connection
    therefore makes a delayed write fail.

    The attribute includes `unclean_epoch`. After a connection has ended uncleanly, the next request
    thus changes the attribute even if it leaves the subscriptions as they are.
    """

    check_held: Callable[[], None]  # raises RequestRefused if the client id has been lost
    unclean_epoch: int  # of the latest connection that ended without a closing report
    is_unsettled: bool = False  # A change may still apply, so the connection must end uncleanly.


class SessionSubscriptions:
    """Checks no rights. A change returns when every node routes by it, or raises RequestRefused."""

    def __init__(
        self, declarations: QueueDeclarations, routing: RoutingCore, count_max: int
    ) -> None:
        self.count_max = count_max
        self._declarations = declarations
        self._barrier = routing.barrier

    def of(self, queue: NamedQueue) -> Iterator[MqttSubscription]:
        """Returns the subscriptions of a session's queue by this node's catalog, oldest first."""
        current = self._declarations.directory.get(queue.key)
        if current is None or current.subscription_id != queue.subscription_id:
            return iter(())
        return map(_subscription, stored_filters(current))

    async def add(
        self, queue: NamedQueue, wanted: Sequence[MqttSubscription], fence: ChangeFence, call: Call
    ) -> list[RequestRefused | None]:
        """Adds or replaces subscriptions, and returns a refusal for each that exceeds a limit.
        The caller must join a shared subscription first."""
        refusals: list[RequestRefused | None] = [None] * len(wanted)

        def change(portion: slice, filters: dict[str, bytes]) -> None:
            usage = _Usage.of(filters)
            for index, subscription in enumerate(wanted[portion], portion.start):
                encoded = _stored(subscription).SerializeToString()
                new_usage = usage.changed(
                    subscription.filter, filters.get(subscription.filter), encoded
                )
                refusals[index] = None if new_usage == usage else self._exceeded_limit(new_usage)
                if refusals[index] is None:
                    usage = new_usage
                    filters[subscription.filter] = encoded

        for portion in portions(subscription.filter for subscription in wanted):
            await self._change(queue, partial(change, portion), fence, call)
        return refusals

    def _exceeded_limit(self, usage: _Usage) -> RequestRefused | None:
        for what, used, limit in (
            ("subscriptions", usage.subscriptions, self.count_max),
            ("wildcards", usage.wildcards, self.count_max),
            ("filter_bytes", usage.size_bytes, FILTERS_BYTES_MAX),
        ):
            if used > limit:
                text = f"a persistent session can have at most {limit} {what.replace('_', ' ')}"
                return RequestRefused("QUOTA", text, limit=(f"mqtt_session_{what}", limit))
        return None

    async def remove(
        self, queue: NamedQueue, unwanted: Sequence[str], fence: ChangeFence, call: Call
    ) -> None:
        """Removes the subscriptions that have these filters, if any."""

        def change(portion: slice, filters: dict[str, bytes]) -> None:
            for topic_filter in unwanted[portion]:
                filters.pop(topic_filter, None)

        for portion in portions(unwanted):
            await self._change(queue, partial(change, portion), fence, call)

    async def _change(
        self,
        queue: NamedQueue,
        change: Callable[[dict[str, bytes]], None],
        fence: ChangeFence,
        call: Call,
    ) -> None:
        """Stores the result of `change`, which edits the encoded subscriptions by filter."""

        def derive(attribute: bytes) -> bytes:
            fence.check_held()
            former = decode_filters(attribute)
            names = [one.filter for one in former.filters]
            filters = dict(zip(names, encoded_filters(former), strict=True))
            change(filters)
            stored = OpaqueFilters(filters=filters.values(), fenced_epoch=fence.unclean_epoch)
            value = stored.SerializeToString()
            if value != attribute:
                fence.is_unsettled = True
            return value

        await self._declarations.set_attribute(queue, FILTERS_ATTRIBUTE, derive, call)
        fence.is_unsettled = False
        # Wait even without a change: an earlier connection may have made it and not waited.
        await self._barrier.spread()


def stored_filters(queue: NamedQueue) -> Sequence[StoredFilter]:
    return decode_filters(queue.attributes.get(FILTERS_ATTRIBUTE, b"")).filters[:]


def _subscription(stored: StoredFilter) -> MqttSubscription:
    return MqttSubscription(
        stored.filter, stored.qos, stored.no_local, stored.retain_as_published, stored.identifier
    )


def _stored(wanted: MqttSubscription) -> StoredFilter:
    is_shared = wanted.filter.startswith(SHARE_PREFIX)
    share_queue = escape(share_name(wanted.filter)) if is_shared else ""
    return StoredFilter(**wanted._asdict(), share_queue=share_queue)


class _Usage(NamedTuple):
    """A session's use of its limits."""

    subscriptions: int = 0
    wildcards: int = 0
    size_bytes: int = 0

    @classmethod
    def of(cls, filters: dict[str, bytes]) -> _Usage:
        size = sum(map(len, filters.values())) + _FRAMING_BYTES * len(filters)
        return cls(len(filters), count_wildcards("".join(filters)), size)

    def changed(self, topic_filter: str, old: bytes | None, new: bytes) -> _Usage:
        """Returns the usage after storing an encoded subscription, which may replace `old`."""
        if old is not None:
            return self._replace(size_bytes=self.size_bytes + len(new) - len(old))
        return _Usage(
            self.subscriptions + 1,
            self.wildcards + count_wildcards(topic_filter),
            self.size_bytes + len(new) + _FRAMING_BYTES,
        )
