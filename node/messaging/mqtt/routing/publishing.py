"""Stores the copies of published messages, in the order of each publisher."""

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
from node.base.work.runners import NotQuick
from node.log.produce.service import draining, no_room
from node.messaging.mqtt.message import MqttMessage
from node.messaging.mqtt.routing.matching import Audience, SubscriptionMatcher
from node.messaging.mqtt.topic_copies import TopicCopies
from node.messaging.routing.copies import (
    COPY_BYTES,
    SLICE_BYTES,
    CopySequence,
    Failures,
    RoutedMessage,
)
from node.messaging.routing.refusals import RefusedByAll
from node.messaging.routing.service import RoutingCore

# How long a message waits for a leader. An election must not fail it.
PATIENCE_S = 60.0
_BROADCAST_PARTS_MAX = 2  # in flight on a node
# A `Store` takes all variants of a message at once, and each has the whole payload.
VARIANT_BYTES_MAX = 128 << 20

# Stores all copies of a message instead of the publisher, in the order of the calls.
Store = Callable[[Sequence[RoutedMessage]], "asyncio.Future[Any]"]


class MqttRouter:
    """Holds what the publishers of a node share. It checks no rights or quotas."""

    def __init__(self, routing: RoutingCore, topics: TopicCopies, tasks: TaskGroup) -> None:
        self.routing = routing
        self.topics = topics
        self.tasks = tasks
        self.matcher = SubscriptionMatcher(routing.catalog)
        self.broadcast_turns = asyncio.Semaphore(_BROADCAST_PARTS_MAX)

    def publisher(
        self, namespace: str, *, user: str = "", author: str = "", reaches_topics: bool = True
    ) -> MessagePublisher:
        """Takes the restricted user whose share of memory the messages count toward. Unless it
        `reaches_topics`, the publisher neither retains nor maps messages. Mapped ones name the
        `author` as their user."""
        return MessagePublisher(
            self, namespace, user, author, self.topics if reaches_topics else None
        )


class _Publication(NamedTuple):
    message: MqttMessage
    dedup_id: str
    store: Store | None
    result: asyncio.Future[int]


class MessagePublisher:
    """Serves one caller, who waits for `room` unless `has_room` is true. It needs no closing, and
    stores the messages that it has accepted unless they are withdrawn.

    After a temporary failure it refuses all messages, which would overtake the repeated one.
    """

    def __init__(
        self, router: MqttRouter, namespace: str, user: str, author: str, topics: TopicCopies | None
    ) -> None:
        self._router = router
        self._namespace = namespace
        self._user = user
        self._author = author
        self._topics = topics
        self._copies = router.routing.copies
        self.unroutable = self._copies.unroutable
        self._barrier = router.routing.barrier
        self._loop = asyncio.get_running_loop()
        self._sequence = CopySequence(router.routing.work, ignores_subscribers=True)
        self._failure: RequestRefused | None = None
        self._waiting: deque[_Publication] = deque()  # The first of these is being routed.
        self._unsent: list[tuple[Sequence[RoutedMessage], asyncio.Future[int]]] = []
        self._held_bytes = 0  # of the copies without an answer
        self._progress = asyncio.Event()

    def publish(
        self, message: MqttMessage, *, dedup_id: str = "", store: Store | None = None
    ) -> asyncio.Future[int]:
        """Stores a message for persistent sessions, shares, mappings and as a retained message.

        The result is the number of copies. If it fails with RequestRefused, some may be stored.
        With a `dedup_id`, a repeat adds only the missing ones. Results may arrive in any order.
        """
        one = _Publication(message, dedup_id, store, self._loop.create_future())
        if not self._waiting and (copies := self._route_quickly(one)) is not None:
            self._hand_over(one, copies)
            return one.result
        self._waiting.append(one)
        if len(self._waiting) == 1:
            try:
                self._router.tasks.start(self._route_waiting(), name="mqtt publisher")
            except TaskGroupClosing:
                self._abandon()
        return one.result

    def withdraw(self) -> None:
        """Gives up the unanswered messages. A node that was cut off would otherwise store them
        after the newer ones that their sender has published elsewhere."""
        self._failure = RequestRefused("NO_LEADER", "the message was withdrawn")
        if self._held_bytes:
            self._copies.withdraw(self._sequence)

    @property
    def has_room(self) -> bool:
        return (
            not self._waiting
            and self._held_bytes < SLICE_BYTES
            and (not self._user or self._copies.shares.fits(self._user))
            and self._copies.has_room(self._sequence.last_topics)
        )

    async def room(self) -> None:
        while self._waiting:
            await self._progressed()
        await self._room_for_copies()

    async def _room_for_copies(self) -> None:
        while self._held_bytes >= SLICE_BYTES:
            await self._progressed()
        while self._user and not self._copies.shares.fits(self._user):
            await self._copies.shares.given()
        await self._copies.room(self._sequence.last_topics)

    async def _progressed(self) -> None:
        self._progress.clear()
        await self._progress.wait()

    def _route_quickly(self, one: _Publication) -> list[RoutedMessage] | None:
        """Returns None if the message has to wait."""
        namespace, message, matcher = self._namespace, one.message, self._router.matcher
        topics = self._topics_of(message)
        is_optional = not message.qos and topics is None
        if not (self._barrier.is_current() or (is_optional and self._barrier.is_cut_off)):
            return None
        if topics is None and not matcher.may_match(namespace, message):
            return []
        if self._held_bytes >= SLICE_BYTES:
            return None
        try:
            first, rest = self._router.routing.work.quickly(matcher.match(namespace, message))
            copies = (
                topics.quickly(namespace, message, self._author, one.dedup_id) if topics else []
            )
        except (NotQuick, RequestRefused):
            return None
        if rest is not None:
            return None
        return copies if _fill(copies, first.copies(message, one.dedup_id)) else None

    def _topics_of(self, message: MqttMessage) -> TopicCopies | None:
        topics = self._topics
        return topics if topics and topics.are_needed(self._namespace, message) else None

    async def _route_waiting(self) -> None:
        try:
            while self._waiting:
                one = self._waiting[0]
                try:
                    await self._route(one, Deadline(PATIENCE_S))
                except RequestRefused as refused:
                    self._note(refused)
                    _finish(one.result, refused)
                self._waiting.popleft()
        finally:
            self._abandon()

    def _abandon(self) -> None:
        while self._waiting:
            _finish(self._waiting.popleft().result, draining())
        self._progress.set()

    async def _route(self, one: _Publication, deadline: Deadline) -> None:
        namespace, message, work = self._namespace, one.message, self._router.routing.work
        try:
            async with asyncio.timeout_at(deadline.at):
                await self._room_for_copies()
        except TimeoutError:
            raise no_room() from None
        await self._barrier.join()
        if message.qos or self._topics_of(message):
            await self._barrier.catch_up(deadline)
        copies: list[RoutedMessage] = []
        if (topics := self._topics_of(message)) is not None:
            copies = await topics.resolve(namespace, message, self._author, deadline, one.dedup_id)
        first, rest = await work.run(self._router.matcher.match(namespace, message))
        variants = first.copies(message, one.dedup_id)
        if _fill(copies, variants) and rest is None:
            self._hand_over(one, copies)
            return
        async with aclosing(self._parts(one, copies, variants, rest)) as parts:
            if one.store is None:
                _finish(one.result, await self._broadcast(parts))
            else:
                self._hand_over(one, await _joined(parts))

    async def _parts(
        self,
        one: _Publication,
        first: list[RoutedMessage],
        variants: Iterator[RoutedMessage],
        rest: Audience | None,
    ) -> AsyncGenerator[list[RoutedMessage], None]:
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
                following = await self._router.routing.work.run(rest.next_slice())
                variants = following.copies(one.message, one.dedup_id)
                rest = None if following.is_last else rest

    async def _broadcast(self, parts: AsyncIterator[list[RoutedMessage]]) -> int | RequestRefused:
        """Stores one part after the other, each with a deadline of its own. A queue that refuses
        its copy does not keep it from the others, but an outage ends the broadcast."""
        count, failure = 0, None
        async for copies in parts:
            async with self._router.broadcast_turns:
                stored: asyncio.Future[int] = self._loop.create_future()
                self._send(copies, stored)
                try:
                    count += await stored
                except RequestRefused as refused:
                    if refused.error.retriable or not refused.error.outcome_known:
                        raise
                    failure = refused
        return failure or count

    def _hand_over(self, one: _Publication, copies: Sequence[RoutedMessage]) -> None:
        for copy in copies:
            if not copy.route.is_routed:
                # A deny entry on the MQTT topic would hide the key only while the mapping exists.
                self.unroutable.at_exchange(copy.route.exchange, key=None)
                copies = [other for other in copies if other is not copy]
        if one.store is None or self._failure is not None:
            self._send(copies, one.result)
            return
        self._held_bytes += (size := _size(copies))
        one.store(copies).add_done_callback(partial(self._stored, one.result, _count(copies), size))

    def _stored(
        self, result: asyncio.Future[int], count: int, size: int, stored: asyncio.Future[Any]
    ) -> None:
        self._release(size)
        _finish(result, draining() if stored.cancelled() else stored.exception() or count)

    def _send(self, copies: Sequence[RoutedMessage], result: asyncio.Future[int]) -> None:
        """The messages of one turn of the event loop are submitted together."""
        if self._failure is not None or not copies:
            _finish(result, self._failure or 0)
            return
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._held_bytes += _size(copies)
        self._unsent.append((copies, result))

    def _flush(self) -> None:
        batch, self._unsent = self._unsent, []
        messages = [copy for copies, _ in batch for copy in copies]
        self._copies.send(
            self._sequence,
            messages,
            [None] * len(messages),
            self._loop.time() + PATIENCE_S,
            partial(self._answered, batch),
            waits_for_disk=True,
            user=self._user,
        )

    def _answered(
        self, batch: list[tuple[Sequence[RoutedMessage], asyncio.Future[int]]], failures: Failures
    ) -> None:
        first = size = 0
        for copies, result in batch:
            outcome: int | RequestRefused = _count(copies)
            for failure in failures[first : first + len(copies)]:
                if failure is not None and not isinstance(failure, RefusedByAll):
                    outcome = failure
                    if self._note(failure):
                        break
            _finish(result, outcome)
            first, size = first + len(copies), size + _size(copies)
        self._release(size)

    def _note(self, refused: RequestRefused) -> bool:
        """Returns whether the failure is temporary."""
        if is_temporary := refused.error.retriable or not refused.error.outcome_known:
            self._failure = self._failure or RequestRefused.from_error(refused.error)
        return is_temporary

    def _release(self, size: int) -> None:
        self._held_bytes -= size
        self._progress.set()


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
    copies, size = list[RoutedMessage](), 0
    async for part in parts:
        copies += part
        if (size := size + sum(len(copy.data) for copy in part)) > VARIANT_BYTES_MAX:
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


def _count(copies: Sequence[RoutedMessage]) -> int:
    return sum([len(copy.route.destinations) for copy in copies])


def _size(copies: Sequence[RoutedMessage]) -> int:
    return sum([len(route.destinations) * (len(data) + COPY_BYTES) for route, data, _ in copies])
