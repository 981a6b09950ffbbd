"""Serves `$share/GROUP/FILTER` as one queue, for which the connected members compete.

The queue is deleted with its last consumer, unless the catalog has a persistent session with that
filter (see `settings_with_policies`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from node.base.filters.topic_filters import split_shared
from node.base.rpc.call import HOLD_S, Call
from node.base.rpc.errors import RequestRefused
from node.delivery.push.source import (
    NO_OPTIONS,
    Disposition,
    MessageSource,
    Receipt,
    SourcedMessage,
)
from node.messaging.mqtt.message import MqttMessage, is_topic_name, message_of
from node.messaging.mqtt.sessions.names import session_spec
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.service import NamedQueues
from node.messaging.queues.spec import QueueSpec
from node.partition.queues.update import DISCARDED_UNDELIVERABLE
from node.store.metadata.routing.filter_index import (
    FILTERS_ATTRIBUTE,
    SHARE_SUBSCRIPTION,
    decode_filters,
)
from node.store.metadata.topics.model import SHARE_QUEUE_PREFIX
from node.store.metadata.topics.names import NAME_BYTES_MAX, escape
from node.v1.mqtt_filters_pb2 import StoredFilter, StoredFilters

# A message returns to the other members when its connection ends, so it may arrive twice.
SHARE_QOS_MAX = 1
# An unused queue expires, because the node that declared it may have died before it could consume.
_UNJOINED_MS = 60_000
_JOIN_ATTEMPTS = 3


class ShareReceiver(Protocol):
    """Represents a connection's subscription. No method calls the member back before it returns."""

    def room(self) -> int:
        """Returns how many messages it accepts now."""

    def deliver(self, message: MqttMessage, receipt: Receipt) -> bool:
        """Takes a message with the QoS and the retain flag of its publication, or discards it for
        all members by returning False. A message that it takes must be settled."""

    def lost(self, why: RequestRefused) -> None:
        """Learns that it gets no more messages, for example because the queue was deleted."""


class ShareMember:
    """Consumes from a share's queue for one connection. Deliveries begin with the first `wake`."""

    priority = 0
    is_auto_ack = False

    def __init__(self, queue: QueueHandle, source: MessageSource, receiver: ShareReceiver) -> None:
        # The source expects `room`, `cancelled` and `deliver` of its consumer.
        self.room = receiver.room
        self.cancelled = receiver.lost
        self._queue = queue
        self.source = source
        self._receiver = receiver

    def wake(self) -> None:
        """Notes that the receiver's room may have grown."""
        self.source.wake(self)

    def can_deliver(self) -> bool:
        return self.source.has_ready()

    def acknowledge(self, receipt: Receipt) -> None:
        self.source.settle((receipt,), Disposition.ACKNOWLEDGE)

    def requeue(self, receipts: Sequence[Receipt]) -> None:
        """Returns messages to the queue, for any member."""
        self.source.settle(receipts, Disposition.REQUEUE)

    def detach(self) -> None:
        """Stops the deliveries at once. Earlier ones can still be settled."""
        self.source.detach(self)

    async def leave(self) -> None:
        """Detaches, and returns when the share has ended if this was its last member."""
        self.detach()
        with suppress(RequestRefused, TimeoutError):  # The leader then finds out by itself.
            async with asyncio.timeout(HOLD_S):
                await self.source.flush()
                await self._queue.release()

    def deliver(self, message: SourcedMessage) -> None:
        converted = message_of(message.record)
        if not (
            is_topic_name(converted.topic) and self._receiver.deliver(converted, message.receipt)
        ):
            asyncio.get_running_loop().call_soon(self._discard, message.receipt)

    def _discard(self, receipt: Receipt) -> None:
        self.source.settle((receipt,), Disposition.REJECT, reason=DISCARDED_UNDELIVERABLE)


class SharedSubscriptions:
    """Creates the queues of shared subscriptions, and attaches members. It checks no rights."""

    def __init__(self, queues: NamedQueues) -> None:
        self._queues = queues

    async def join(
        self, namespace: str, shared_filter: str, receiver: ShareReceiver, call: Call
    ) -> ShareMember:
        """Returns when every node routes to the share. Raises RequestRefused."""
        name = share_name(shared_filter)
        key = f"{namespace}/{escape(name)}"
        spec = _spec(split_shared(shared_filter)[1])
        attempts = 0
        while True:
            await self._queues.declare(key, name, spec, call, owner=None, check=self._check)
            try:
                return await self._attach(key, receiver)
            except RequestRefused as refused:
                attempts += 1
                # The last of the other members may have left meanwhile.
                if refused.reason != "SUBSCRIPTION_NOT_FOUND" or attempts == _JOIN_ATTEMPTS:
                    raise

    async def _attach(self, key: str, receiver: ShareReceiver) -> ShareMember:
        if (queue := self._queues.known(key)) is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"the queue {key} was deleted")
        self._check(queue)
        source = queue.source(ShareMember.priority, NO_OPTIONS)
        member = ShareMember(queue, source, receiver)
        await source.attach(member, is_exclusive=False)
        return member

    def _check(self, queue: QueueHandle) -> None:
        row = self._queues.declarations.directory.get(queue.key)
        if row is None or not decode_filters(row.attributes.get(FILTERS_ATTRIBUTE, b"")).is_share:
            text = f"the queue {queue.name!r} exists, and is not that of a shared subscription"
            raise RequestRefused("ALREADY_EXISTS", text)


def share_name(shared_filter: str) -> str:
    """Returns the name of a share's queue. Raises RequestRefused BAD_NAME."""
    name = SHARE_QUEUE_PREFIX + "/".join(split_shared(shared_filter))
    if len(name.encode()) > NAME_BYTES_MAX:
        raise RequestRefused("BAD_NAME", "the filter of the shared subscription is too long")
    return name


def _spec(topic_filter: str) -> QueueSpec:
    """A share has the same settings as a session."""
    one = StoredFilter(filter=topic_filter, qos=SHARE_QOS_MAX, retain_as_published=True)
    filters = StoredFilters(filters=[one], is_share=True).SerializeToString()
    spec = session_spec("")
    spec.subscription_config.declared.auto_delete = True
    spec.subscription_config.declared.idle_expiry_ms = _UNJOINED_MS
    return replace(spec, subscription=SHARE_SUBSCRIPTION, attributes={FILTERS_ATTRIBUTE: filters})
