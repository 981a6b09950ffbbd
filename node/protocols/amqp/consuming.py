"""Executes the methods with which a channel receives and settles messages.

To *settle* a delivery is to acknowledge, reject or requeue it. Its *source*, which stands for the
queue, does that in the background, and a *flush* waits until it has taken effect.

An acknowledgement or rejection passes through these stages:
- `settle` takes its deliveries out of the `ledger`, which has all that the client may settle.
- On a transactional channel, it waits in `_uncommitted`. A rollback returns it to the ledger.
- If it is too large for one turn of the event loop, or follows such a one, it waits in `_backlog`.
- `_settle_now` passes it to its sources, which stay in `_unflushed` until the next flush.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from itertools import chain

from node.api.admin.connections.calls import ConsumerState
from node.api.queues.ack_timeouts import AckWatch
from node.api.queues.consuming import (
    UNREADABLE_REASONS,
    ConsumerConflict,
    Disposition,
    MessageSource,
    SharedPrefetch,
)
from node.api.queues.ledger import (
    SETTLED_PER_TURN,
    Settlement,
    Tagged,
    TransactionInputs,
    by_consumer,
    enlist,
    receipt_of,
)
from node.api.queues.named_queues import QueueHandle
from node.api.queues.streams import FROM_NEXT, NotForStreams
from node.base.background.keyed_tasks import KeyedTasks
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp import errors
from node.protocols.amqp import methods as m
from node.protocols.amqp.arguments import CONSUMER_TIMEOUT, ack_timeout_ms
from node.protocols.amqp.declarations import REPLY_QUEUE
from node.protocols.amqp.deliveries import (
    NO_PREFETCH_LIMIT,
    WATCHED_FROM,
    ChannelConsumer,
    ChannelDeliveries,
    Delivery,
    NodeDeliveries,
    watch_for_stall,
)
from node.protocols.amqp.method_codec import AmqpMethod
from node.protocols.amqp.parts import AmqpParts, ChannelLink, Waiting
from node.protocols.amqp.queues import find_queue
from node.protocols.amqp.streams import refuse_stream_options, stream_options
from quorumq.v1 import connections_pb2 as pb

CONSUMERS_MAX = 10_000  # per connection


class ChannelConsuming:
    """Serves the consumers of one channel. `reply_address` is set while it consumes replies."""

    def __init__(self, parts: AmqpParts, channel: ChannelLink, node: NodeDeliveries) -> None:
        self.channel = channel
        self.ledger = ChannelDeliveries(node)
        self.reply_address: str | None = None
        self._parts = parts
        self._consumers: dict[str, ChannelConsumer] = {}
        self._reply_consumer: ChannelConsumer | None = None
        # The next flush must wait for these. Those with only acknowledgements name their queue.
        self._unflushed: dict[MessageSource, str] = {}
        # These have lost a consumer, so an auto-delete queue among them may now be unused.
        self._queues_to_release: list[QueueHandle] = []
        self._is_transactional = False
        self._uncommitted: list[Settlement[Delivery]] = []
        # `ledger.is_settling` is true, and the event is clear, until the backlog is worked off.
        self._backlog: deque[tuple[Tagged[Delivery], Disposition]] = deque()
        self._backlog_emptied = asyncio.Event()
        self._stall_watches = KeyedTasks(self._parts.tasks, "stall watch")
        self._ack_watch = AckWatch(self.ledger, self._timed_out)
        self._is_closed = False
        self._has_new_prefetch = False  # basic.qos has arrived since the last basic.consume.
        # The queue name and the source of the latest basic.get.
        self._last_polled: tuple[str, MessageSource | None] = "", None

    def handle(self, method: AmqpMethod) -> Waiting:
        """Executes and answers basic.qos, consume, cancel, get, recover or recover-async."""
        match method:
            case m.BasicConsume():
                return self._consume(method)
            case m.BasicCancel():
                return self._cancel(method)
            case m.BasicGet():
                return self._get(method)
            case m.BasicQos():
                self._qos(method)
            case m.BasicRecover() | m.BasicRecoverAsync():
                if not method.requeue:
                    raise errors.not_implemented("requeue=false")
                # The reply precedes the redeliveries, which an in-memory queue sends at once.
                if isinstance(method, m.BasicRecover):
                    self.channel.send_method(m.BasicRecoverOk())
                self._settle(self.ledger.take_all(), Disposition.REQUEUE)
        return None

    def resume(self) -> None:
        """Continues to deliver, because the connection has become writable."""
        for consumer in list(self._consumers.values()):
            consumer.wake()

    def close(self) -> Waiting:
        """Ends the consumers and returns unacknowledged messages. It is the last call."""
        self._is_closed = True
        self._parts.api.ack_timeouts.remove(self._ack_watch)
        for consumer in list(self._consumers.values()):
            self._remove(consumer)
        self.rollback()
        self._settle(self.ledger.take_all(), Disposition.REQUEUE)
        return self._flush_if_possible() if self._unflushed else None

    # --- what operators see ----------------------------------------------------------------------

    @property
    def delivered_messages(self) -> int:
        return self.ledger.last_tag

    @property
    def held_messages(self) -> int:
        """Includes those whose settlement waits for a transaction's commit."""
        uncommitted = sum(len(settlement.taken) for settlement in self._uncommitted)
        return len(self.ledger.outstanding) + uncommitted

    def count_held(self, queue: QueueHandle) -> int:
        """Returns how many of the `held_messages` are from this queue."""
        uncommitted = (one for settlement in self._uncommitted for _, one in settlement.taken)
        held = (holder.queue for holder, _ in chain(self.ledger.outstanding.values(), uncommitted))
        return sum((one.key, one.storage_id) == (queue.key, queue.storage_id) for one in held)

    def describe(self, info: pb.ChannelInfo) -> None:
        info.consumer_prefetch = _limit(self.ledger.consumer_prefetch) or 0
        info.channel_prefetch = self.ledger.channel_prefetch
        info.consumer_count = len(self._consumers)
        info.held_messages = self.held_messages

    def consumers(self) -> Iterator[ConsumerState]:
        """Describes the running consumers, and the *pollers*, which stand for messages that came
        from basic.get or whose consumer was cancelled."""
        running = self._consumers.values()
        for consumer in running:
            state = self._consumer_state(pb.CONSUMER_KIND_PUSH, consumer.queue)
            state.name = consumer.tag
            state.is_exclusive = consumer.is_exclusive
            state.priority = max(0, min(consumer.priority, 255))
            if not consumer.is_auto_ack:
                state.held_messages = consumer.unacknowledged
                state.prefetch = _limit(
                    min(consumer.prefetch, self.ledger.channel_prefetch or consumer.prefetch)
                )
            yield state
        if self.held_messages > sum(consumer.unacknowledged for consumer in running):
            yield from self._pollers()

    def _pollers(self) -> list[ConsumerState]:
        """Sums up, by queue, the held messages that belong to no running consumer."""
        pollers: dict[str, ConsumerState] = {}
        held = Counter(consumer for consumer, _ in self.ledger.outstanding.values())
        for holder, count in held.items():
            if self._consumers.get(holder.tag) is not holder:
                if (poller := pollers.get(holder.queue.key)) is None:
                    poller = self._consumer_state(pb.CONSUMER_KIND_POLL, holder.queue)
                    pollers[holder.queue.key] = poller
                poller.held_messages = (poller.held_messages or 0) + count
        return list(pollers.values())

    def _consumer_state(self, kind: pb.ConsumerKind, queue: QueueHandle) -> ConsumerState:
        is_stored = bool(queue.resource) and not queue.is_exclusive
        return ConsumerState(
            kind,
            namespace=self.channel.connection.context.namespace,
            queue=queue.name,
            topic=queue.resource if is_stored else "",
            subscription=queue.subscription if is_stored else "",
            channel=self.channel.number,
        )

    # --- settling --------------------------------------------------------------------------------

    def settle(self, tag: int, multiple: bool, disposition: Disposition) -> Waiting:
        """Executes basic.ack, nack or reject. With `multiple`, the tag 0 stands for all."""
        if multiple and not tag:
            taken = self.ledger.take_all()
        elif not (taken := self.ledger.take(tag, multiple)):
            raise errors.precondition_failed(f"unknown delivery tag {tag}")
        if not self._is_transactional:
            self._settle(taken, disposition)
        elif taken:
            self._uncommitted.append(Settlement(taken, disposition))
        return None

    def settled(self, counted_queue: str = "") -> Waiting:
        """Waits, if necessary, until earlier acknowledgements and rejections have taken effect.
        A count of a queue's ready messages does not depend on that queue's acknowledgements."""
        if counted_queue and not self._backlog and set(self._unflushed.values()) == {counted_queue}:
            return None
        return self._flush() if self._unflushed else None

    def make_transactional(self) -> None:
        """Keeps acknowledgements and rejections back until `commit` from now on."""
        self._is_transactional = True

    @asynccontextmanager
    async def committing(self) -> AsyncIterator[TransactionInputs]:
        """Yields the held settlements that a broker transaction can include. If the block ends
        normally, they count as committed, and the others are executed."""
        with ExitStack() as stack:
            inputs, afterwards = await enlist(self._uncommitted, stack)
            yield inputs
        if not self._is_closed:
            # Requeued messages return first, so that later ones cannot take the freed room.
            self._uncommitted = sorted(
                afterwards, key=lambda settlement: settlement.disposition is not Disposition.REQUEUE
            )
            self.commit()

    def commit(self) -> None:
        """Executes what was held back. `settled` waits for the effect."""
        if settlements := self._uncommitted:
            self._uncommitted = []
            for taken, disposition, _ in settlements:
                self._settle(taken, disposition)

    def rollback(self) -> None:
        if self._uncommitted:
            self.ledger.restore(self._uncommitted)
            self._uncommitted = []

    def _settle(self, taken: Tagged[Delivery], disposition: Disposition) -> None:
        """Spreads a large settlement over turns of the event loop. Later ones follow it."""
        if not self._backlog and len(taken) <= SETTLED_PER_TURN:
            self._settle_now(taken, disposition)
            return
        for first in range(0, len(taken), SETTLED_PER_TURN):
            self._backlog.append((taken[first : first + SETTLED_PER_TURN], disposition))
        if not self.ledger.is_settling:
            self.ledger.is_settling = True
            self._backlog_emptied.clear()
            self._settle_backlog()

    def _settle_backlog(self) -> None:
        """Settles one turn's share of the backlog, and schedules itself for the rest."""
        count = 0
        while self._backlog and count < SETTLED_PER_TURN:
            taken, disposition = self._backlog.popleft()
            count += len(taken)
            self._settle_now(taken, disposition)
        if self._backlog:
            asyncio.get_running_loop().call_soon(self._settle_backlog)
        else:
            self.ledger.is_settling = False
            self._backlog_emptied.set()
            self.resume()

    def _settle_now(self, taken: Tagged[Delivery], disposition: Disposition) -> None:
        """Passes deliveries to their sources, and frees their room in the prefetch limits."""
        ledger = self.ledger
        was_channel_full = 0 < ledger.channel_prefetch <= ledger.unacknowledged
        groups: dict[ChannelConsumer, list[Delivery]] = by_consumer(taken)
        is_ack = disposition is Disposition.ACKNOWLEDGE
        # A source may deliver at once, so all messages return before any consumer has room.
        for consumer, deliveries in groups.items():
            has_only_acks = is_ack and self._unflushed.get(consumer.source) != ""
            self._unflushed[consumer.source] = consumer.queue.name if has_only_acks else ""
            consumer.source.settle(list(map(receipt_of, deliveries)), disposition)
        for consumer, deliveries in groups.items():
            if consumer.consumption is not None:
                consumer.unacknowledged -= len(deliveries)
                consumer.settled += len(deliveries)
                ledger.unacknowledged -= len(deliveries)
                ledger.node.unacknowledged -= len(deliveries)
                if not was_channel_full:
                    consumer.consumption.wake()
        if was_channel_full:
            self.resume()

    async def _flush(self) -> None:
        if self._backlog:
            await self._backlog_emptied.wait()
        sources, self._unflushed = self._unflushed, {}
        for source in sources:
            await source.flush()

    async def _flush_if_possible(self) -> None:
        """Flushes after consumers have ended, and then releases their queues."""
        with suppress(RequestRefused):  # The source keeps trying until a leader answers.
            await self._flush()
        departed, self._queues_to_release = self._queues_to_release, []
        for queue in departed:
            if not self.channel.connection.is_lost:  # Otherwise the client may be back already.
                await queue.release()

    # --- consumers -------------------------------------------------------------------------------

    def _qos(self, method: m.BasicQos) -> None:
        if method.prefetch_size:
            raise errors.not_implemented(f"prefetch_size!=0 ({method.prefetch_size})")
        if method.is_global:
            self.ledger.channel_prefetch = method.prefetch_count
        else:  # As in RabbitMQ, this also lifts the channel's limit.
            self.ledger.consumer_prefetch = prefetch = method.prefetch_count or NO_PREFETCH_LIMIT
            self.ledger.channel_prefetch = 0
            # RabbitMQ leaves running consumers alone, but Celery expects this of other brokers.
            for consumer in self._consumers.values():
                consumer.prefetch = prefetch
            self._has_new_prefetch = True
        if not self.ledger.channel_prefetch:
            self.ledger.shared_prefetch = None
        elif self.ledger.shared_prefetch is None:
            self.ledger.shared_prefetch = SharedPrefetch(self._consumers.values)
        self.channel.send_method(m.BasicQosOk())
        self.resume()

    async def _consume(self, method: m.BasicConsume) -> None:
        connection = self.channel.connection
        name = self.channel.queue_name(method.queue)
        tag = method.consumer_tag or self._parts.new_name("amq.ctag")
        if tag in self._consumers:
            raise errors.not_allowed(f"attempt to reuse consumer tag '{tag}'")
        if connection.consumer_count >= CONSUMERS_MAX:
            raise errors.not_allowed(f"reached maximum ({CONSUMERS_MAX}) of consumers")
        replies = self._open_replies(method) if name == REPLY_QUEUE else None
        queue = replies or await find_queue(self._parts.api, connection, name)
        priority = _priority(method, name, connection.context.namespace)
        stream = FROM_NEXT
        resource = errors.resource("queue", name, connection.context.namespace)
        if queue.is_stream:
            stream = stream_options(method, self.ledger, resource)
        else:
            refuse_stream_options(method, resource)
        consumer = self._new_consumer(method, queue, tag, priority)
        try:
            consumption = await self._parts.api.consuming.consume(
                queue,
                consumer,
                connection.new_context(),
                is_exclusive=method.exclusive,
                stream=stream,
            )
        except RequestRefused as refused:
            raise self._channel_error(refused, name) from None
        if self._is_closed:
            consumption.cancel()
            return
        consumer.consumption = consumption
        consumer.source = consumption.source
        self._register(consumer)
        if replies is not None:
            self._reply_consumer = consumer
            self.reply_address = replies.name
        if not method.nowait:
            self.channel.send_method(m.BasicConsumeOk(consumer_tag=tag))
        if consumer.ended is None:
            consumption.wake()
        else:
            # The broker cancelled it before it was registered, when the callback had no effect.
            self._consumer_ended(consumer, consumer.ended)

    def _new_consumer(
        self, method: m.BasicConsume, queue: QueueHandle, tag: str, priority: int
    ) -> ChannelConsumer:
        consumer = ChannelConsumer(self.channel, self.ledger, queue, tag, is_auto_ack=method.no_ack)
        consumer.priority = priority
        consumer.on_cancelled = self._consumer_ended
        consumer.on_many_held = self._watch_for_stall
        consumer.is_exclusive = method.exclusive
        consumer.own_timeout_ms = ack_timeout_ms(method.arguments.get(CONSUMER_TIMEOUT))
        return consumer

    def _register(self, consumer: ChannelConsumer) -> None:
        self._restore_prefetches()
        self._consumers[consumer.tag] = consumer
        self._parts.api.ack_timeouts.add(self._ack_watch, consumer)
        self.channel.connection.consumer_count += 1

    def _restore_prefetches(self) -> None:
        """Gives running consumers back the prefetch that `_qos` has lowered.

        A basic.qos that precedes a new consumer was meant for that consumer alone, as in RabbitMQ.
        """
        if self._has_new_prefetch:
            self._has_new_prefetch = False
            for earlier in self._consumers.values():
                earlier.prefetch = max(earlier.prefetch, earlier.first_prefetch)
            self.resume()

    def _watch_for_stall(self, consumer: ChannelConsumer) -> None:
        def is_watched() -> bool:
            is_running = self._consumers.get(consumer.tag) is consumer
            return is_running and consumer.unacknowledged >= WATCHED_FROM

        self._stall_watches.start(consumer, watch_for_stall, self.channel, consumer, is_watched)

    def _timed_out(self, consumer: ChannelConsumer, timeout_ms: int) -> None:
        text = (
            f"delivery acknowledgement on channel {self.channel.number} timed out. Timeout value"
            f" used: {timeout_ms} ms, for queue '{consumer.queue.name}'"
        )
        self.channel.fail(errors.precondition_failed(text))

    def _open_replies(self, method: m.BasicConsume) -> QueueHandle:
        """Opens the pseudo-queue of RabbitMQ's direct reply-to."""
        if self._reply_consumer is not None:
            raise errors.precondition_failed("reply consumer already set")
        if not method.no_ack:
            raise errors.precondition_failed("reply consumer cannot acknowledge")
        return self._parts.api.queues.open_replies(self.channel.connection.queue_owner())

    async def _cancel(self, method: m.BasicCancel) -> None:
        if (consumer := self._consumers.get(method.consumer_tag)) is not None:
            self._remove(consumer)
            await self._flush_if_possible()
        if not method.nowait:
            self.channel.send_method(m.BasicCancelOk(consumer_tag=method.consumer_tag))

    def _consumer_ended(self, consumer: ChannelConsumer, why: RequestRefused) -> None:
        if self._consumers.get(consumer.tag) is not consumer:
            return
        self._remove(consumer)
        if why.reason in ("PERMISSION_DENIED", "UNAUTHENTICATED", "NODE_DRAINING", "READ_ONLY"):
            self.channel.fail(why, m.BasicConsume)
        elif why.reason in UNREADABLE_REASONS:  # basic.cancel cannot give a reason.
            self.channel.fail(self._channel_error(why, consumer.queue.name), m.BasicConsume)
        elif "consumer_cancel_notify" in self.channel.connection.capabilities:
            self.channel.send_method(m.BasicCancel(consumer_tag=consumer.tag, nowait=True))

    def _remove(self, consumer: ChannelConsumer) -> None:
        assert consumer.consumption is not None
        consumer.consumption.cancel()
        del self._consumers[consumer.tag]
        self.channel.connection.consumer_count -= 1
        self._unflushed[consumer.source] = ""
        if consumer.ended is None:
            self._queues_to_release.append(consumer.queue)
        if consumer is self._reply_consumer:
            self._reply_consumer = None
            self.reply_address = None

    async def _get(self, method: m.BasicGet) -> None:
        connection = self.channel.connection
        name = self.channel.queue_name(method.queue)
        queue = await find_queue(self._parts.api, connection, name)
        polled_name, polled_source = self._last_polled
        # Earlier settlements must take effect first, but `take` flushes its own source.
        flushed_by_take = {polled_source} if polled_name == name else set()
        if self._backlog or self._unflushed.keys() - flushed_by_take:
            await self._flush()
        try:
            source, message, ready = await self._parts.api.consuming.take(
                queue, connection.new_context()
            )
        except RequestRefused as refused:
            raise self._channel_error(refused, name) from None
        self._last_polled = name, source
        if message is None:
            self.channel.send_method(m.BasicGetEmpty())
        elif self._is_closed:
            source.settle([message.receipt], Disposition.REQUEUE)
        else:
            holder = ChannelConsumer(
                self.channel, self.ledger, queue, "", is_auto_ack=method.no_ack
            )
            holder.source = source
            holder.answer_get(message, ready)
            self._parts.api.ack_timeouts.add(self._ack_watch, holder)
            if method.no_ack:
                source.settle([message.receipt], Disposition.ACKNOWLEDGE)
                self._unflushed.setdefault(source, queue.name)

    def _channel_error(self, refused: RequestRefused, name: str) -> Exception:
        namespace = self.channel.connection.context.namespace
        if isinstance(refused, NotForStreams):
            return errors.not_for_streams("basic.get", name, namespace)
        if isinstance(refused, ConsumerConflict):
            queue = errors.resource("queue", name, namespace)
            return errors.access_refused(f"{queue} in exclusive use")
        if refused.reason in ("TOPIC_NOT_FOUND", "TOPIC_REPLACED", "SUBSCRIPTION_NOT_FOUND"):
            return errors.not_found("queue", name, namespace)
        if refused.reason in UNREADABLE_REASONS:  # The connection's other channels can go on.
            queue = errors.resource("queue", name, namespace)
            return errors.precondition_failed(f"{queue} cannot be read: {refused.error.message}")
        return refused


def _limit(prefetch: int) -> int | None:
    return None if prefetch == NO_PREFETCH_LIMIT else prefetch


def _priority(method: m.BasicConsume, name: str, namespace: str) -> int:
    priority = method.arguments.get("x-priority", 0)
    if isinstance(priority, bool) or not isinstance(priority, int):
        queue = errors.resource("queue", name, namespace)
        raise errors.precondition_failed(f"invalid arg 'x-priority' for {queue}: not an integer")
    return priority
