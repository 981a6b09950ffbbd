"""Hands one copy of each routed message to its queues, and collects the outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple

from node.metadata.model import Topic
from node.metadata.tables import TopicTables
from node.observability.counters import NodeCounters
from node.produce.publications import Outcome
from node.produce.publisher import Publisher
from node.queues.transient.service import TransientQueues
from node.routing.router import Route
from node.rpc.call import Deadline
from node.rpc.errors import THROTTLE_RETRY_MS, RequestRefused

# For each message, why one of its copies was refused.
Failures = list[RequestRefused | None]

# One more copy of a message counts as this many bytes, for the memory and the time that it takes.
COPY_BYTES = 512
SLICE_BYTES = 4 << 20

_DELETED = ("TOPIC_NOT_FOUND", "TOPIC_REPLACED")


class RoutedMessage(NamedTuple):
    """Holds a serialized record without the exchange header, and where it goes."""

    route: Route
    data: bytes
    has_dedup_id: bool = False


class _Completion:
    """Calls `done` when every part of a submission has been answered."""

    __slots__ = ("_done", "failures", "unanswered")

    def __init__(self, failures: Failures, done: Callable[[Failures], None]) -> None:
        self.failures = failures
        self.unanswered = 0
        self._done = done

    def fail(self, place: int, failure: RequestRefused) -> None:
        """Keeps a failure that is worth a retry in preference to a final one."""
        if (
            self.failures[place] is None
            or failure.error.retriable
            or not failure.error.outcome_known
        ):
            self.failures[place] = failure

    def answer(self, place: int = 0, failure: RequestRefused | None = None) -> None:
        if failure is not None:
            self.fail(place, failure)
        self.unanswered -= 1
        if not self.unanswered:
            self._done(self.failures)


class CopySender:
    """Keeps the order of its calls, and of their messages, in each queue."""

    def __init__(
        self,
        catalog: TopicTables,
        publisher: Publisher,
        transient: TransientQueues,
        counters: NodeCounters,
    ) -> None:
        self._catalog = catalog
        self._publisher = publisher
        self._transient = transient
        self._counters = counters

    def send(
        self,
        messages: Sequence[RoutedMessage],
        failures: Failures,
        answer_by: float,
        done: Callable[[Failures], None],
        *,
        waits_for_disk: bool = False,
    ) -> list[Topic]:
        """Sends the messages that have no entry in `failures`, and returns the topics they go to.

        `done` gets the completed list in a later turn of the event loop. A queue that has been
        deleted since the message was routed is not a failure.
        """
        completion = _Completion(failures, done)
        completion.unanswered = 1  # An in-memory queue may answer before the others are asked.
        copies: dict[str, list[int]] = {}  # places by topic id
        encoded = [message.data + message.route.field for message in messages]
        for place, (route, _, _) in enumerate(messages):
            if failures[place] is not None:
                continue
            self._counters.routed_messages += route.is_routed
            self._counters.unroutable_messages += not route.is_routed
            for topic_id in route.topic_ids:
                copies.setdefault(topic_id, []).append(place)
            for target in route.targets:
                completion.unanswered += 1
                self._transient.submit(target, encoded[place], partial(completion.answer, place))
        topics = [topic for topic in map(self._catalog.topic_by_id, copies) if topic is not None]
        for topic in topics:
            for has_ids, run in groupby(copies[topic.topic_id], lambda n: messages[n].has_dedup_id):
                places = list(run)
                completion.unanswered += 1
                stored = partial(self._stored, completion, topic, places)
                records = [encoded[place] for place in places]
                self._publisher.submit(
                    topic,
                    records,
                    answer_by,
                    stored,
                    has_dedup_ids=has_ids,
                    waits_for_disk=waits_for_disk,
                )
        if topics:
            completion.answer()
        else:
            asyncio.get_running_loop().call_soon(completion.answer)
        return topics

    async def store(self, messages: Sequence[RoutedMessage], deadline: Deadline) -> Failures:
        """Waits for room, sends the messages and returns their results."""
        try:
            async with asyncio.timeout_at(deadline.at):
                await self.room(self.topics_of(messages))
        except TimeoutError:
            raise no_room() from None
        return await answered(
            messages, lambda part, done: self.send(part, [None] * len(part), deadline.at, done)
        )

    def topics_of(self, messages: Sequence[RoutedMessage]) -> list[Topic]:
        ids = {topic_id: None for message in messages for topic_id in message.route.topic_ids}
        return [topic for topic in map(self._catalog.topic_by_id, ids) if topic is not None]

    def has_room(self, topics: Sequence[Topic]) -> bool:
        return self._transient.has_room and all(map(self._publisher.has_room, topics or (None,)))

    async def room(self, topics: Sequence[Topic]) -> None:
        for topic in topics or (None,):
            await self._publisher.room(topic)
        await self.link_room()

    async def link_room(self) -> None:
        await self._transient.room()

    def _stored(
        self, completion: _Completion, topic: Topic, places: list[int], outcomes: list[Outcome]
    ) -> None:
        if self._catalog.topic(topic.number) is not None:
            for place, outcome in zip(places, outcomes, strict=True):
                # The partition's leader may learn of a deletion before this node does.
                if isinstance(outcome, RequestRefused) and outcome.reason not in _DELETED:
                    completion.fail(place, outcome)
        completion.answer()


async def answered(
    messages: Sequence[RoutedMessage],
    submit: Callable[[Sequence[RoutedMessage], Callable[[Failures], None]], object],
) -> Failures:
    """Submits the messages and returns their results.

    A wide fan-out goes in slices, so that it neither stalls the node nor overflows a link.
    """
    failures: Failures = []
    for part in _slices(messages):
        future: asyncio.Future[Failures] = asyncio.get_running_loop().create_future()
        submit(part, partial(_resolve, future))
        failures += await future
    return failures


def _resolve(future: asyncio.Future[Failures], failures: Failures) -> None:
    if not future.done():
        future.set_result(failures)


def _slices(messages: Sequence[RoutedMessage]) -> Iterator[Sequence[RoutedMessage]]:
    """Messages that each go to one replicated queue stay together, however many they are."""
    first = size = 0
    for place, (route, data, _) in enumerate(messages):
        if size >= SLICE_BYTES:
            yield messages[first:place]
            first, size = place, 0
        size += COPY_BYTES * route.extra_copies + (len(data) if route.targets else 0)
    yield messages[first:]


def no_room() -> RequestRefused:
    text = "this node holds too many unanswered messages"
    return RequestRefused("THROTTLED", text, retry_after_ms=THROTTLE_RETRY_MS)
