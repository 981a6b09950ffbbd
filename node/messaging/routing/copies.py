"""Hands one copy of each routed message to its queues, and collects the outcomes.

A *submission* is the list of messages in one call of `send`, and a *place* is an index into that
list. Replicated queues are stored in topics; a *target* is a transient queue in a node's memory.
The generators yield the estimated microseconds of their work, so that `PacedWork` can spread a
large submission over iterations of the event loop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import NamedTuple

from node.base.counters import NodeCounters
from node.base.records.delay_header import delayed_copy
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import BYTES_PER_US
from node.base.work.runners import PacedWork
from node.log.events.unroutable import UnroutableMessages
from node.log.produce.fan_out_window import is_wide
from node.log.produce.publications import Outcome
from node.log.produce.publisher import BatchingPublisher
from node.log.produce.service import no_room
from node.messaging.queues.refused_copies import RefusedCopies
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.service import TransientQueues
from node.messaging.routing.refusals import RefusedByAll, asks_for_nack, is_by_queue, is_valid
from node.messaging.routing.router import Route
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

# For each message, why one of its copies was refused.
Failures = list[RequestRefused | None]

# One more copy of a message counts as this many bytes, for the memory and the time that it takes.
COPY_BYTES = 512
SLICE_BYTES = 4 << 20

_MESSAGES_PER_STEP = 1_000
# These are the estimated costs of handing over a queue's copies, one of them, and a copy for
# a queue in memory, and of validating a refused message.
_QUEUE_US, _COPY_US, _TRANSIENT_COPY_US, _CHECK_US = 100, 3, 20, 30

_DELAY_US = 10  # to rewrite a message for its delay

_DELETED = ("TOPIC_NOT_FOUND", "TOPIC_REPLACED")


class RoutedMessage(NamedTuple):
    """Holds a serialized record without the exchange header, and where it goes."""

    route: Route
    data: bytes
    has_dedup_id: bool = False


# Learns of a copy that is not stored, with the `storage_id` of its queue, or None for all copies.
RefusalListener = Callable[[RoutedMessage, str | None, RequestRefused], None]


@dataclass(slots=True, eq=False)
class _Completion:
    """Calls `done` when every part of a submission has been answered."""

    messages: Sequence[RoutedMessage]
    failures: Failures
    _done: Callable[[Failures], None]
    _work: PacedWork
    sequence: CopySequence
    unanswered: int = 1  # The submission itself is one part, until all copies are handed over.
    # These hold, by place, how many copies were not stored without being a failure, and a queue's
    # reason.
    missing: dict[int, int] = field(default_factory=dict)
    refused: dict[int, RequestRefused] = field(default_factory=dict)

    def fail(self, place: int, failure: RequestRefused) -> None:
        """Keeps a failure that is worth a retry in preference to a final one."""
        if self.failures[place] is None or failure.is_temporary:
            self.failures[place] = failure

    def report(self, place: int, storage_id: str | None, refused: RequestRefused) -> None:
        if self.sequence.on_refusal is not None:
            self.sequence.on_refusal(self.messages[place], storage_id, refused)

    def miss(self, place: int, refused: RequestRefused | None = None) -> None:
        self.missing[place] = self.missing.get(place, 0) + 1
        if refused is not None:
            self.refused[place] = refused

    def queue_deleted(self, place: int) -> None:
        if self.messages[place].route.is_provisional:
            self.fail(place, deleted_while_cut_off())
        else:
            self.miss(place)

    def answer(self) -> None:
        self.unanswered -= 1
        if self.unanswered:
            return
        if self.refused:
            self._work.start(self._fail_unstored())
        else:
            self._done(self.failures)

    def _fail_unstored(self) -> Iterator[int]:
        """Fails the refused messages that no queue has stored."""
        for place, refused in self.refused.items():
            route, data, _ = self.messages[place]
            if self.failures[place] is None and self.missing[place] > route.extra_copies:
                is_own_fault = not is_valid(data + route.field)
                self.failures[place] = (
                    refused if is_own_fault else RefusedByAll.from_error(refused.error)
                )
                yield _CHECK_US + len(data) // BYTES_PER_US
        self._done(self.failures)


class CopySequence:
    """Keeps the submissions of one caller in order while they wait for the work budget.

    The copies that a queue refuses fail their messages, unless the caller `ignores_subscribers`.
    With a `transaction`, the copies for transient queues are only prepared.
    """

    def __init__(
        self,
        work: PacedWork,
        *,
        ignores_subscribers: bool = False,
        on_refusal: RefusalListener | None = None,
        transaction: bytes = b"",
    ) -> None:
        self.transaction = transaction
        self.is_withdrawn = False
        self.on_refusal = on_refusal
        self.last_topics: list[Topic] = []  # got copies of the latest submission
        self.ignores_subscribers = ignores_subscribers
        self._work = work
        self.submissions: deque[Iterator[int]] = deque()
        self._idle = asyncio.Event()

    async def idle(self) -> None:
        while self.submissions:
            self._idle.clear()
            await self._idle.wait()

    def add(self, steps: Iterator[int]) -> None:
        self.submissions.append(steps)
        if len(self.submissions) == 1:
            self._work.start(self._steps())

    def _steps(self) -> Iterator[int]:
        while self.submissions:
            yield from self.submissions[0]
            self.submissions.popleft()
        self._idle.set()


class CopySender:
    """Keeps the order of the calls of each sequence, and of their messages, in each queue."""

    def __init__(
        self,
        catalog: TopicTables,
        publisher: BatchingPublisher,
        transient: TransientQueues,
        refused: RefusedCopies,
        unroutable: UnroutableMessages,
        counters: NodeCounters,
        work: PacedWork,
    ) -> None:
        self._catalog = catalog
        self._publisher = publisher
        self.shares = publisher.shares
        self.withdraw = publisher.withdraw  # This takes a sequence.
        self.link_room = transient.room  # This waits for the links to transient queues.
        self._transient = transient
        self._refused_copies = refused
        self.unroutable = unroutable
        self._counters = counters
        self._work = work

    def send(
        self,
        sequence: CopySequence,
        messages: Sequence[RoutedMessage],
        failures: Failures,
        answer_by: float,
        done: Callable[[Failures], None],
        *,
        waits_for_disk: bool = False,
        user: str = "",
    ) -> None:
        """Sends the messages that have no entry in `failures`.

        `done` gets the completed list in a later turn of the event loop. A queue that has been
        deleted since the message was routed is not a failure, unless the route is provisional.
        """
        completion = _Completion(messages, failures, done, self._work, sequence)
        submit = partial(
            self._publisher.submit,
            answer_by=answer_by,
            waits_for_disk=waits_for_disk,
            user=user,
            submitter=sequence,
        )
        if len(messages) != 1 or sequence.submissions or not self._send_lone(completion, submit):
            sequence.add(self._hand_over(completion, submit))

    def _send_lone(self, completion: _Completion, submit: Callable[..., None]) -> bool:
        """Sends a message whose only copy goes to a replicated queue, and so needs no sorting or
        pacing. Returns False for any other."""
        route, data, has_dedup_id = completion.messages[0]
        if len(route.topic_ids) != 1 or route.targets or route.delayed or completion.failures[0]:
            return False
        if (topic := self._catalog.topic_by_id(route.topic_ids[0])) is None:
            return False
        self._counters.routed_messages += 1
        completion.sequence.last_topics = [topic]
        submit(
            topic,
            [data + route.field],
            done=partial(self._stored, completion, topic, [0]),
            has_dedup_ids=has_dedup_id,
            partition=route.partition,
        )
        return True

    def _hand_over(self, completion: _Completion, submit: Callable[..., None]) -> Iterator[int]:
        """The first copy of a few messages is one step, so it never waits for the budget."""
        count, completion.sequence.last_topics = len(completion.messages), []
        for first in range(0, count, _MESSAGES_PER_STEP):
            if first:
                yield _COPY_US * _MESSAGES_PER_STEP
            places = range(first, min(first + _MESSAGES_PER_STEP, count))
            yield from self._hand_over_part(completion, places, submit)
        if completion.unanswered > 1:
            completion.answer()
        else:
            asyncio.get_running_loop().call_soon(completion.answer)

    def _hand_over_part(
        self, completion: _Completion, part: range, submit: Callable[..., None]
    ) -> Iterator[int]:
        messages, extra_bytes = completion.messages, 0
        copies: dict[str, list[int]] = {}  # places by topic id
        encoded: dict[int, bytes] = {}
        delayed: dict[int, bytes] = {}
        for place in part:
            if (failure := completion.failures[place]) is not None:
                completion.report(place, None, failure)
                continue
            route, data, _ = messages[place]
            encoded[place] = data = data + route.field
            self._counters.routed_messages += route.is_routed
            if not route.is_routed:
                self.unroutable.at_exchange(route.exchange, route.key)
            if route.delayed:
                delayed[place] = delayed_copy(data)
                yield _DELAY_US + len(data) // BYTES_PER_US
            for topic_id in route.topic_ids:
                copies.setdefault(topic_id, []).append(place)
            for target in route.targets:
                completion.unanswered += 1
                enqueued = partial(self._enqueued, completion, target, place)
                is_delayed = route.delayed and target.storage_id in route.delayed
                copy = delayed[place] if is_delayed else data
                self._transient.submit(target, copy, enqueued, completion.sequence.transaction)
                if route.extra_copies:
                    yield _TRANSIENT_COPY_US + len(data) // BYTES_PER_US
            extra_bytes += route.extra_copies * (len(data) + COPY_BYTES)
        fan_out = None
        if is_wide(len(copies), extra_bytes):
            exchange = messages[part.start].route.exchange
            fan_out = exchange.namespace, exchange.name
        for number, (topic_id, to_topic) in enumerate(copies.items()):
            if number:
                yield _QUEUE_US + _COPY_US * len(to_topic)
            if (topic := self._catalog.topic_by_id(topic_id)) is None:
                for place in to_topic:
                    completion.queue_deleted(place)
                continue
            completion.sequence.last_topics.append(topic)
            for has_ids, partition, places in _runs(messages, to_topic):
                completion.unanswered += 1
                done = partial(self._stored, completion, topic, places)
                records = [
                    delayed[n] if delayed and topic_id in messages[n].route.delayed else encoded[n]
                    for n in places
                ]
                submit(
                    topic,
                    records,
                    done=done,
                    has_dedup_ids=has_ids,
                    fan_out=fan_out,
                    partition=partition,
                )

    async def store(
        self, messages: Sequence[RoutedMessage], deadline: Deadline, transaction: bytes = b""
    ) -> Failures:
        """Waits for room, sends the messages and returns their results."""
        try:
            async with asyncio.timeout_at(deadline.at):
                await self.room(self.topics_of(messages))
        except TimeoutError:
            raise no_room() from None
        sequence = CopySequence(self._work, transaction=transaction)
        return await answered(
            messages,
            lambda part, done: self.send(sequence, part, [None] * len(part), deadline.at, done),
        )

    def topics_of(self, messages: Sequence[RoutedMessage]) -> list[Topic]:
        routes = {message.route: None for message in messages}
        ids = {topic_id: None for route in routes for topic_id in route.topic_ids}
        return [topic for topic in map(self._catalog.topic_by_id, ids) if topic is not None]

    def has_room(self, topics: Sequence[Topic]) -> bool:
        return self._transient.has_room and all(map(self._publisher.has_room, topics or (None,)))

    async def room(self, topics: Sequence[Topic]) -> None:
        for topic in topics or (None,):
            await self._publisher.room(topic)
        await self._transient.room()

    def _stored(
        self, completion: _Completion, topic: Topic, places: list[int], outcomes: list[Outcome]
    ) -> None:
        for place, outcome in zip(places, outcomes, strict=True):
            if isinstance(outcome, RequestRefused):
                # The partition's leader may learn of a deletion before this node does.
                if outcome.reason in _DELETED or self._catalog.topic(topic.number) is None:
                    completion.queue_deleted(place)
                else:
                    self._refused(completion, topic.topic_id, topic.name, place, outcome)
        completion.answer()

    def _enqueued(
        self,
        completion: _Completion,
        target: TransientTarget,
        place: int,
        refused: RequestRefused | None,
    ) -> None:
        if refused is not None:
            self._refused(completion, target.storage_id, target.key, place, refused)
        completion.answer()

    def _refused(
        self,
        completion: _Completion,
        storage_id: str,
        queue: str,
        place: int,
        refused: RequestRefused,
    ) -> None:
        completion.report(place, storage_id, refused)
        exchange = completion.messages[place].route.exchange.name
        if exchange != DEFAULT_EXCHANGE and is_by_queue(refused):
            self._refused_copies.add(storage_id, queue, refused)
            if completion.sequence.ignores_subscribers and not asks_for_nack(refused):
                completion.miss(place, refused)
                return
        completion.fail(place, refused)


def _runs(
    messages: Sequence[RoutedMessage], places: list[int]
) -> Iterator[tuple[bool, int | None, list[int]]]:
    """Yields the places that one submission can take, after the options that they share."""
    runs = groupby(places, lambda n: (messages[n].has_dedup_id, messages[n].route.partition))
    for (has_dedup_ids, partition), run in runs:
        yield has_dedup_ids, partition, list(run)


def deleted_while_cut_off() -> RequestRefused:
    text = "the destination was deleted while this node had no contact with the controller"
    return RequestRefused("OPERATION_CONFLICT", text, retriable=True)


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
