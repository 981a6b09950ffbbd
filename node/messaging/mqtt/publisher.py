"""Publishes MQTT messages: first their stored copies, and then to connected clients.

In this order, a new subscriber either finds a retained message or receives it live, and no client
sees a message that its publisher will be told to send again. The exception is a *wide* message, one
with many destinations. At QoS 1, and unless it is retained or mapped, connected clients get it
*ahead* of its copies.

A message has a stored *copy* for each persistent session, shared subscription and mapping that
matches it, and one if it is retained. The copies for subscriptions with equal options share one
encoding, a *variant*. A message with too many copies for one batch is *broadcast* in parts.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import NotQuick
from node.log.produce.fan_out_window import is_wide
from node.log.produce.flow_control import REQUEST_BYTES
from node.log.produce.send_queues import draining, no_room
from node.messaging.live.model import LiveMessage, SpaceKind
from node.messaging.live.service import LiveFanOut
from node.messaging.mqtt.message import MqttMessage, live_space, record_of
from node.messaging.mqtt.routing.matching import Audience, SubscriptionMatcher
from node.messaging.mqtt.topic_copies import TopicCopies
from node.messaging.routing.publisher import HELD_BYTES_MAX, PATIENCE_S, OrderedPublisher
from node.messaging.routing.refusals import RefusedByAllQueues
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.slices import COPY_OVERHEAD_BYTES, SLICE_BYTES
from node.messaging.routing.submission import Failures, RoutedMessage

_ROOM_POLL_S = 0.005
_CHEAP_BYTES_MAX = 4 << 10
_BROADCAST_PARTS_MAX = 2  # in flight on a node
# A `Store` takes all variants of a message at once, and each has the whole payload.
VARIANT_BYTES_MAX = 128 << 20

# Stores all copies of a message instead of the publisher, in the order of the calls.
Store = Callable[[Sequence[RoutedMessage]], "asyncio.Future[Any]"]


class MqttRouter:
    """Holds what the publishers of a node share. It checks no rights or quotas."""

    def __init__(
        self, routing: RoutingCore, topics: TopicCopies, live: LiveFanOut, tasks: TaskGroup
    ) -> None:
        self.routing = routing
        self.topics = topics
        self.live = live
        self.tasks = tasks
        self.matcher = SubscriptionMatcher(routing.catalog)
        self.broadcast_slots = asyncio.Semaphore(_BROADCAST_PARTS_MAX)


class _Publication(NamedTuple):
    message: MqttMessage
    dedup_id: str
    store: Store | None
    result: asyncio.Future[int]


class MqttPublisher(OrderedPublisher):
    """Decides who gets the messages of one sender. It checks no rights, and needs no closing.

    After a temporary failure it refuses all messages, which would overtake the repeated one.

    A message passes three stages. It waits in `_unrouted` if its copies cannot be found at once.
    `_hand_over` then has the copies stored. Finally, `_fan_out` takes it from `_storing`, which has
    all published messages in order, and sends it to connected clients.
    """

    def __init__(
        self,
        router: MqttRouter,
        namespace: str,
        *,
        user: str = "",
        sent: Callable[[], int] = int,
        author: str = "",
        reaches_topics: bool = True,
        on_stored: Callable[[MqttMessage, int], None] | None = None,
    ) -> None:
        """Without `reaches_topics`, messages are neither retained nor mapped. Mapped messages name
        `author` as their user. `on_stored` gets each message and its number of stored copies."""
        super().__init__(
            router.routing, user, sent, may_name=lambda _: not author, is_withdrawable=True
        )
        self._router = router
        self._namespace = namespace
        self._author = author
        self._topics = router.topics if reaches_topics else None
        self._on_stored = on_stored
        self._spaces = live_space(namespace, 0), live_space(namespace, 1)  # indexed by `qos > 0`
        self._loop = asyncio.get_running_loop()
        self._failure: RequestRefused | None = None
        self._unrouted: deque[_Publication] = deque()  # The first of these is being routed.
        # (result of `store`, message for connected clients, result of `publish`), in order
        self._storing: deque[tuple[asyncio.Future[int], LiveMessage, asyncio.Future[int]]] = deque()
        # The results of `store` for the messages that may be sent ahead.
        self._wide: dict[asyncio.Future[int], None] = {}
        # The results of sending the first messages of `_storing` ahead.
        self._ahead: list[asyncio.Future[int]] = []
        self._awaits_live_room = False

    def publish(
        self, message: MqttMessage, *, dedup_id: str = "", store: Store | None = None
    ) -> asyncio.Future[int]:
        """Stores the copies of a message, and then sends it to connected clients. Above QoS 0, the
        result also waits until the other nodes have the message, so that it survives this one."""
        stored = self.store(message, dedup_id=dedup_id, store=store)
        result: asyncio.Future[int] = self._loop.create_future()
        # Many messages can be stored at once, so a costly one is serialized in its publisher's
        # turn. The others are serialized only if they may have a connected subscriber.
        is_costly = message.user_properties or len(message.payload) > _CHEAP_BYTES_MAX
        data = record_of(message).SerializeToString() if is_costly else b""
        live = LiveMessage(self._spaces[message.qos > 0], message.topic, data, message)
        self._storing.append((stored, live, result))
        if self._wide:
            self._send_ahead()
        if not stored.done():
            stored.add_done_callback(self._fan_out)
        elif len(self._storing) == 1:
            self._fan_out()
        return result

    def store(
        self, message: MqttMessage, *, dedup_id: str = "", store: Store | None = None
    ) -> asyncio.Future[int]:
        """Stores a message for persistent sessions, shares, mappings and as a retained message.

        The result is the number of copies. If it fails with RequestRefused, some may be stored.
        With a `dedup_id`, a repeat adds only the missing ones. Results may arrive in any order.
        """
        publication = _Publication(message, dedup_id, store, self._loop.create_future())
        if not self._unrouted and (copies := self._route_quickly(publication)) is not None:
            self._hand_over(publication, copies)
            return publication.result
        self._unrouted.append(publication)
        if len(self._unrouted) == 1:
            try:
                self._router.tasks.start(self._route_waiting(), name="mqtt publisher")
            except TaskGroupClosing:
                self._abandon()
        return publication.result

    def withdraw(self) -> None:
        """Gives up the unanswered messages. A node that was cut off would otherwise store them
        after the newer ones that their sender has published elsewhere."""
        self._failure = RequestRefused("NO_LEADER", "the message was withdrawn")
        if self._held_bytes:
            self._core.copies.withdraw(self._sequence)

    async def drain(self) -> None:
        """Returns when the earlier messages have been published, or refused."""
        if self._storing:
            _, _, last_result = self._storing[-1]
            await asyncio.wait([last_result])

    def has_room_at(self, qos: int) -> bool:
        """Returns whether a message may follow now. If not, the sender awaits `room_at`."""
        space = self._spaces[qos > 0]
        return not self._unrouted and self.has_room and self._router.live.has_room(space)

    async def room_at(self, qos: int) -> None:
        while self._unrouted:
            self._released.clear()
            await self._released.wait()
        await self.room()
        await self._router.live.room(self._spaces[qos > 0])

    # --- finding the copies

    def _route_quickly(self, publication: _Publication) -> list[RoutedMessage] | None:
        """Returns all copies, or None if the message has to wait for `_route`."""
        namespace = self._namespace
        message = publication.message
        matcher = self._router.matcher
        topics = self._topics_of(message)
        is_optional = not message.qos and topics is None  # It may be routed by a stale catalog.
        if not (self._core.barrier.is_current() or (is_optional and self._core.barrier.is_cut_off)):
            return None
        if topics is None and not matcher.may_match(namespace, message):
            return []
        if self._held_bytes >= HELD_BYTES_MAX:
            return None
        try:
            first_slice = matcher.cached(namespace, message)
            rest = None
            if first_slice is None:
                first_slice, rest = self._core.work.quickly(matcher.match(namespace, message))
            copies = (
                topics.quickly(namespace, message, self._author, publication.dedup_id)
                if topics
                else []
            )
        except NotQuick, RequestRefused:
            return None
        if rest is not None:
            return None
        return copies if _fill(copies, first_slice.copies(message, publication.dedup_id)) else None

    def _topics_of(self, message: MqttMessage) -> TopicCopies | None:
        """Returns None unless the message needs a retained or a mapped copy."""
        topics = self._topics
        return topics if topics and topics.are_needed(self._namespace, message) else None

    async def _route_waiting(self) -> None:
        try:
            while self._unrouted:
                publication = self._unrouted[0]
                try:
                    await self._route(publication, Deadline(PATIENCE_S))
                except RequestRefused as refused:
                    if refused.is_temporary:
                        self._refuse_later_messages(refused)
                    _finish(publication.result, refused)
                self._unrouted.popleft()
        finally:
            self._abandon()

    def _abandon(self) -> None:
        while self._unrouted:
            _finish(self._unrouted.popleft().result, draining())
        self._released.set()

    async def _route(self, publication: _Publication, deadline: Deadline) -> None:
        """Finds and stores the copies of a message that has to wait, or is costly to match."""
        namespace = self._namespace
        message = publication.message
        work = self._core.work
        try:
            async with asyncio.timeout_at(deadline.at):
                await self.room()
        except TimeoutError:
            raise no_room() from None
        await self._core.barrier.join()
        if message.qos or self._topics_of(message):
            await self._core.barrier.catch_up(deadline)
        copies: list[RoutedMessage] = []
        if (topics := self._topics_of(message)) is not None:
            copies = await topics.resolve(
                namespace, message, self._author, deadline, publication.dedup_id
            )
        first_slice, rest = await work.run(self._router.matcher.match(namespace, message))
        variants = first_slice.copies(message, publication.dedup_id)
        if _fill(copies, variants) and rest is None:
            self._hand_over(publication, copies)
            return
        async with aclosing(self._parts(publication, copies, variants, rest)) as parts:
            if publication.store is None:
                self._note_wide(publication)
                _finish(publication.result, await self._broadcast(parts))
            else:
                self._hand_over(publication, await _joined(parts))

    async def _parts(
        self,
        publication: _Publication,
        first: list[RoutedMessage],
        variants: Iterator[RoutedMessage],
        rest: Audience | None,
    ) -> AsyncGenerator[list[RoutedMessage]]:
        """Yields `first`, and then the other copies in parts of limited size."""
        yield first
        while True:
            await asyncio.sleep(0)
            copies: list[RoutedMessage] = []
            is_complete = _fill(copies, variants)
            if copies:
                yield copies
            if is_complete:
                if rest is None:
                    return
                following = await self._core.work.run(rest.next_slice())
                variants = following.copies(publication.message, publication.dedup_id)
                rest = None if following.is_last else rest

    async def _broadcast(self, parts: AsyncIterator[list[RoutedMessage]]) -> int | RequestRefused:
        """Stores one part after the other, each with a deadline of its own. A queue that refuses
        its copy does not keep it from the others, but an outage ends the broadcast."""
        count = 0
        failure = None
        async for copies in parts:
            async with self._router.broadcast_slots:
                stored: asyncio.Future[int] = self._loop.create_future()
                self._send(copies, stored)
                try:
                    count += await stored
                except RequestRefused as refused:
                    if refused.is_temporary:
                        raise
                    failure = refused
        return failure or count

    # --- storing the copies

    def _hand_over(self, publication: _Publication, copies: Sequence[RoutedMessage]) -> None:
        """Passes the copies to the message's own `Store`, or else adds them to the batch."""
        for copy in copies:
            if not copy.route.is_routed:
                # A deny entry on the MQTT topic would hide the key only while the mapping exists.
                self._core.copies.statistics.unroutable.at_exchange(copy.route.exchange, key=None)
                copies = [other for other in copies if other is not copy]
        if publication.store is None or self._failure is not None:
            has_several = copies and (copies[0].route.extra_copies or len(copies) > 1)
            if has_several and is_wide(_count(copies), 0):
                self._note_wide(publication)
            self._send(copies, publication.result)
            return
        size = _size(copies)
        self._held_bytes += size
        publication.store(copies).add_done_callback(
            partial(self._stored, publication.result, _count(copies), size)
        )

    def _stored(
        self, result: asyncio.Future[int], count: int, size: int, stored: asyncio.Future[Any]
    ) -> None:
        self._release(size)
        _finish(result, draining() if stored.cancelled() else stored.exception() or count)

    def _send(self, copies: Sequence[RoutedMessage], result: asyncio.Future[int]) -> None:
        if self._failure is not None or not copies:
            _finish(result, self._failure or 0)
            return
        size = _size(copies)
        self._held_bytes += size
        self.add(copies, (copies, size, result))

    def submit(self, messages: Sequence[RoutedMessage], done: Callable[[Failures], None]) -> None:
        failures: Failures = [None] * len(messages)
        until = self._loop.time() + PATIENCE_S
        self._core.copies.send(
            self._sequence,
            messages,
            failures,
            until,
            done,
            waits_for_disk=True,
            user=self._user,
            defers_wide_fan_outs=bool(self._ahead),
        )

    def on_answers(self, tags: list[Any], failures: Failures) -> None:
        """Gives each message the result of its copies, preferring a temporary failure."""
        first = 0
        for copies, size, result in tags:
            outcome: int | RequestRefused = _count(copies)
            for failure in failures[first : first + len(copies)]:
                if failure is not None and not isinstance(failure, RefusedByAllQueues):
                    outcome = failure
                    if failure.is_temporary:
                        self._refuse_later_messages(failure)
                        break
            _finish(result, outcome)
            first += len(copies)
            self._held_bytes -= size
        self._released.set()

    def _refuse_later_messages(self, why: RequestRefused) -> None:
        self._failure = self._failure or RequestRefused.from_error(why.error)

    # --- sending to connected clients

    def _note_wide(self, publication: _Publication) -> None:
        """Lets a message go ahead if its subscribers must expect repeats anyway. Those with dedup
        ids come from the broker itself, which may only be storing them."""
        if (
            publication.message.qos != 1
            or publication.dedup_id
            or self._topics_of(publication.message)
        ):
            return
        if not self._router.live.is_empty(self._spaces[1]):
            self._wide[publication.result] = None
            self._send_ahead()

    def _send_ahead(self) -> None:
        """Sends the wide messages that would overtake no other."""
        while self._failure is None and len(self._ahead) < len(self._storing):
            stored, live, _ = self._storing[len(self._ahead)]
            if stored not in self._wide or not self._router.live.has_room(live.space):
                return
            sent: asyncio.Future[int] = self._loop.create_future()
            self._ahead.append(sent)
            live.data = live.data or record_of(live.derived).SerializeToString()
            self._router.live.publish(live, partial(_finish, sent))

    def _fan_out(self, _stored: object = None) -> None:
        """Sends the messages whose copies are stored, up to the first one that still waits."""
        fan_out = self._router.live
        while self._storing and self._storing[0][0].done():
            stored, live, result = self._storing[0]
            is_above_qos_0 = live.space.kind is SpaceKind.MQTT_QOS_1_2
            has_subscribers = not fan_out.is_empty(live.space)
            # Many admitted messages can be stored at once, and a full link would drop them.
            if has_subscribers and is_above_qos_0 and not fan_out.has_room(live.space):
                if not self._awaits_live_room:
                    self._awaits_live_room = True
                    self._loop.call_later(_ROOM_POLL_S, self._retry_fan_out)
                return
            self._storing.popleft()
            self._wide.pop(stored, None)
            sent_ahead = self._ahead.pop(0) if self._ahead else None
            if (failure := stored.exception()) is not None:
                _finish(result, failure)
                continue
            copies = stored.result()
            if self._on_stored is not None:
                self._on_stored(live.derived, copies)
            if sent_ahead is not None:
                sent_ahead.add_done_callback(partial(_finish_like, result))
                continue
            if copies and not has_subscribers:
                fan_out.counters.live_published_messages += 1
                _finish(result, 0)
                continue
            live.data = live.data or record_of(live.derived).SerializeToString()
            if not copies:
                live.on_unmatched = self._core.copies.statistics.unroutable.in_mqtt
            if is_above_qos_0 or fan_out.is_behind(live.space):
                self._count_until_answered(result, len(live.data) + REQUEST_BYTES)
                fan_out.publish(live, partial(_finish, result))
            else:
                fan_out.publish(live)
                _finish(result, 0)
        if self._wide:
            self._send_ahead()

    def _count_until_answered(self, result: asyncio.Future[int], size: int) -> None:
        """Lets flow control count a message for connected clients, which may not be stored."""

        def release(_result: object) -> None:
            self._unanswered_bytes -= size
            self._released.set()

        self._unanswered_bytes += size
        self._window.adjust(self._unanswered_bytes, self._path)
        result.add_done_callback(release)

    def _path(self) -> Iterator[int]:
        yield from super()._path()
        yield from self._router.live.linked_nodes()

    def _retry_fan_out(self) -> None:
        self._awaits_live_room = False
        self._fan_out()


def _fill(copies: list[RoutedMessage], variants: Iterator[RoutedMessage]) -> bool:
    """Adds about SLICE_BYTES of variants to the copies, and returns False if more may be left."""
    size = 0
    for copy in variants:
        copies.append(copy)
        if size >= SLICE_BYTES:
            return False
        size += len(copy.data)
    return True


async def _joined(parts: AsyncIterator[list[RoutedMessage]]) -> list[RoutedMessage]:
    copies = list[RoutedMessage]()
    size = 0
    async for part in parts:
        copies += part
        size += sum(len(copy.data) for copy in part)
        if size > VARIANT_BYTES_MAX:
            text = "the message is too large for so many subscriptions with different options"
            raise RequestRefused("BATCH_TOO_LARGE", text)
    return copies


def _finish(result: asyncio.Future[int], outcome: int | BaseException) -> None:
    if result.done():
        return
    if isinstance(outcome, int):
        result.set_result(outcome)
    else:
        result.set_exception(outcome)
        result.exception()  # The caller may have gone, which is no reason for a warning.


def _finish_like(result: asyncio.Future[int], source: asyncio.Future[int]) -> None:
    _finish(result, source.result())


def _count(copies: Sequence[RoutedMessage]) -> int:
    return sum([len(copy.route.destinations) for copy in copies])


def _size(copies: Sequence[RoutedMessage]) -> int:
    return sum(
        [len(route.destinations) * (len(data) + COPY_OVERHEAD_BYTES) for route, data, _ in copies]
    )
