"""Hands one copy of each routed message to its queues, and collects the outcomes.

A *submission* is the list of messages in one call of `send`. Replicated queues are stored in
topics; a *target* is a transient queue in a node's memory. The generators let a WorkBudget spread a
large submission over iterations of the event loop.

A submission is handed over in three steps:

1. `_encode` serializes the copies, and sends those for transient queues.
2. The topics that get the same messages form an *audience*, and share their batches.
3. If several of the topics are in one shared group, their *host*, their copies travel together in a
   *lane*. The others are submitted topic by topic. The topic's batcher keeps the order either way.

`_Completion` then combines the answers into one result for each message.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby
from typing import NamedTuple

from node.base.counters import NodeCounters
from node.base.records.delay_header import delayed_copy
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.log.events.unroutable import UnroutableMessages
from node.log.produce.batcher import BATCH_BYTES_MAX
from node.log.produce.fan_out_window import is_wide
from node.log.produce.group_copies import Lane
from node.log.produce.publications import RECORD_OVERHEAD_BYTES, OnOutcomes, Outcome, PublishOptions
from node.log.produce.publisher import BatchingPublisher
from node.log.produce.send_queues import no_room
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
_LOOKUPS_PER_STEP = 32

# The copies that nobody waits for are delayed in favor of a few that consumers do wait for. The
# delay is a fraction of the time that they take to store.
_DELAY_S_PER_COPY = 0.000_05
_DELAY_S_MAX = 0.01
_AWAITED_SHARE_MAX = 0.25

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
    _work: WorkBudget
    sequence: CopySequence
    options: PublishOptions
    is_awaited_live: bool
    on_refusal: RefusalListener | None
    unanswered: int = 1  # The submission itself is one part, until all copies are handed over.
    # By message index: the number of copies that were dropped without failing their message.
    missing: dict[int, int] = field(default_factory=dict)
    # By message index: why a queue's settings refused such a copy.
    refused: dict[int, RequestRefused] = field(default_factory=dict)

    def fail(self, message_index: int, failure: RequestRefused) -> None:
        """Keeps a failure that is worth a retry in preference to a final one."""
        if self.failures[message_index] is None or failure.is_temporary:
            self.failures[message_index] = failure

    def report(self, message_index: int, storage_id: str | None, refused: RequestRefused) -> None:
        if self.on_refusal is not None:
            self.on_refusal(self.messages[message_index], storage_id, refused)

    def miss(self, message_index: int, refused: RequestRefused | None = None) -> None:
        self.missing[message_index] = self.missing.get(message_index, 0) + 1
        if refused is not None:
            self.refused[message_index] = refused

    def queue_deleted(self, message_index: int) -> None:
        if self.messages[message_index].route.is_provisional:
            self.fail(message_index, deleted_while_cut_off())
        else:
            self.miss(message_index)

    def answer(self) -> None:
        self.unanswered -= 1
        if self.unanswered:
            return
        if self.refused:
            self._work.start(self._fail_unstored())
        else:
            self._done(self.failures)

    def _fail_unstored(self) -> Steps[None]:
        """Fails the refused messages that no queue has stored."""
        for message_index, refused in self.refused.items():
            route, data, _ = self.messages[message_index]
            if (
                self.failures[message_index] is None
                and self.missing[message_index] > route.extra_copies
            ):
                is_own_fault = not is_valid(data + route.field)
                self.failures[message_index] = (
                    refused if is_own_fault else RefusedByAll.from_error(refused.error)
                )
                yield
        self._done(self.failures)


class _Bundle(NamedTuple):
    """Holds consecutive copies for a queue that have the same options. `size` is their charge."""

    indexes: list[int]
    records: list[bytes]
    size: int
    has_dedup_ids: bool
    partition: int | None

    def batches(self) -> list[_Bundle]:
        """Divides the bundle into parts that fit into a batch, or have one record."""
        if self.size <= BATCH_BYTES_MAX or len(self.records) == 1:
            return [self]
        middle = len(self.records) // 2
        return self._part(slice(middle)).batches() + self._part(slice(middle, None)).batches()

    def _part(self, part: slice) -> _Bundle:
        records = self.records[part]
        size = sum(map(len, records)) + len(records) * RECORD_OVERHEAD_BYTES
        return self._replace(indexes=self.indexes[part], records=records, size=size)


class _Share(NamedTuple):
    """Lists the topics that get the same bundles."""

    bundles: list[_Bundle]
    topics: list[Topic]


@dataclass(slots=True)
class _Part:
    """Up to _MESSAGES_PER_STEP messages of a submission, with their serialized copies by message
    index."""

    indexes: dict[Route, list[int]] = field(default_factory=dict)
    encoded: dict[int, bytes] = field(default_factory=dict)
    delayed: dict[int, bytes] = field(default_factory=dict)  # for queues behind a delayed exchange
    extra_bytes: int = 0  # of all copies but the first of each message

    def audiences(self) -> Steps[dict[tuple[tuple[Route, bool], ...], list[str]]]:
        """Groups the topic ids by the routes that lead to them, each with or without a delay."""
        ways: dict[str, list[tuple[Route, bool]]] = {}
        for route in self.indexes:
            if len(self.indexes) == 1 and not route.delayed:
                return {((route, False),): list(route.topic_ids)}
            for topic_id in route.topic_ids:
                ways.setdefault(topic_id, []).append((route, topic_id in route.delayed))
            if route.extra_copies:
                yield
        audiences: dict[tuple[tuple[Route, bool], ...], list[str]] = {}
        for topic_id, way in ways.items():
            audiences.setdefault(tuple(way), []).append(topic_id)
        return audiences

    def bundles(
        self, messages: Sequence[RoutedMessage], way: Sequence[tuple[Route, bool]]
    ) -> list[_Bundle]:
        """Returns one audience's copies in order. `way` is its key in `audiences`."""
        copies = {
            message_index: (self.delayed if is_delayed else self.encoded)[message_index]
            for route, is_delayed in way
            for message_index in self.indexes[route]
        }
        bundles = []
        for options, bundle in groupby(
            sorted(copies), lambda n: (messages[n].has_dedup_id, messages[n].route.partition)
        ):
            indexes = list(bundle)
            records = [copies[message_index] for message_index in indexes]
            size = sum(map(len, records)) + len(records) * RECORD_OVERHEAD_BYTES
            bundles.append(_Bundle(indexes, records, size, *options))
        return bundles


class CopySequence:
    """Keeps the submissions of one caller in order while they wait for the work budget.

    The copies that a queue refuses fail their messages, unless the caller `ignores_subscribers`.
    With a `transaction`, the copies for transient queues are only prepared.
    """

    def __init__(
        self,
        work: WorkBudget,
        *,
        ignores_subscribers: bool = False,
        on_refusal: RefusalListener | None = None,
        transaction: bytes = b"",
        is_withdrawable: bool = False,
    ) -> None:
        self.transaction = transaction
        self.is_withdrawable = is_withdrawable
        self.is_withdrawn = False
        self.on_refusal = on_refusal
        self.last_topics: list[Topic] = []  # got copies of the latest submission
        self.ignores_subscribers = ignores_subscribers
        self._work = work
        self.submissions: deque[Steps[None]] = deque()
        self._idle = asyncio.Event()

    def withdraw(self) -> None:
        self.is_withdrawn = True

    async def idle(self) -> None:
        while self.submissions:
            self._idle.clear()
            await self._idle.wait()

    def add(self, steps: Steps[None]) -> None:
        self.submissions.append(steps)
        if len(self.submissions) == 1:
            self._work.start(self._steps())

    def _steps(self) -> Steps[None]:
        while self.submissions:
            yield from self.submissions[0]
            self.submissions.popleft()
        self._idle.set()


class CopySender(ABC):
    """Sends copies. Each queue gets the messages of one CopySequence in the order of the calls."""

    def __init__(
        self,
        catalog: TopicTables,
        publisher: BatchingPublisher,
        transient: TransientQueues,
        refused: RefusedCopies,
        unroutable: UnroutableMessages,
        counters: NodeCounters,
        work: WorkBudget,
    ) -> None:
        self._catalog = catalog
        self._publisher = publisher
        self.shares = publisher.shares
        self.flow = publisher.flow
        self.waiting = publisher.waiting
        self.group_requests = publisher.groups.requests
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
        is_awaited_live: bool = False,
    ) -> None:
        """Sends the messages that have no entry in `failures`.

        `done` gets the completed list in a later turn of the event loop. A queue that has been
        deleted since the message was routed is not a failure, unless the route is provisional.
        `is_awaited_live` says that the messages are also on their way to connected clients.
        """
        options = PublishOptions(sequence, answer_by, user, waits_for_disk)
        for message in messages:
            if message.route.has_subscribers:
                sequence.add(self._with_subscribers(sequence, options, messages, failures, done))
                return
        completion = _Completion(
            messages,
            failures,
            done,
            self._work,
            sequence,
            options,
            is_awaited_live,
            sequence.on_refusal,
        )
        is_lone = len(messages) == 1 and not sequence.submissions
        if not (is_lone and self._send_lone(completion)):
            sequence.add(self._hand_over(completion))

    @abstractmethod
    def _with_subscribers(
        self,
        sequence: CopySequence,
        options: PublishOptions,
        messages: Sequence[RoutedMessage],
        failures: Failures,
        done: Callable[[Failures], None],
    ) -> Steps[None]:
        """Sends messages of which some go to SNS subscriptions; see sns/copies.py."""

    def _sending(
        self,
        sequence: CopySequence,
        options: PublishOptions,
        messages: Sequence[RoutedMessage],
        done: Callable[[Failures], None],
        on_refusal: RefusalListener,
    ) -> Steps[None]:
        """Returns the steps that send one round of `_with_subscribers`."""
        failures: Failures = [None] * len(messages)
        completion = _Completion(
            messages, failures, done, self._work, sequence, options, False, on_refusal
        )
        return self._hand_over(completion)

    def withdraw(self, sequence: CopySequence) -> None:
        """Times out the unanswered copies of a caller that has left. Some may still be stored."""
        sequence.withdraw()
        self._publisher.end_withdrawn_soon()

    def _send_lone(self, completion: _Completion) -> bool:
        """Sends a message whose only copy goes to a replicated queue, and so needs no sorting or
        pacing. Returns False for any other."""
        route, data, has_dedup_id = completion.messages[0]
        if len(route.topic_ids) != 1 or route.targets or route.delayed or completion.failures[0]:
            return False
        if (topic := self._catalog.topic_by_id(route.topic_ids[0])) is None:
            return False
        self._counters.routed_messages += 1
        completion.sequence.last_topics = [topic]
        self._publisher.submit(
            topic,
            [data + route.field],
            completion.options,
            partial(self._stored, completion, [0], topic),
            has_dedup_ids=has_dedup_id,
            partition=route.partition,
        )
        return True

    def _hand_over(self, completion: _Completion) -> Steps[None]:
        """Submits all copies. It does not yield before the first copy of a few messages, so that
        copy never waits for the work budget."""
        count = len(completion.messages)
        completion.sequence.last_topics = []
        for first in range(0, count, _MESSAGES_PER_STEP):
            if first:
                yield
            indexes = range(first, min(first + _MESSAGES_PER_STEP, count))
            yield from self._hand_over_part(completion, indexes)
        if completion.unanswered > 1:
            completion.answer()
        else:
            asyncio.get_running_loop().call_soon(completion.answer)

    def _hand_over_part(self, completion: _Completion, part: range) -> Steps[None]:
        copies = yield from self._encode(completion, part)
        audiences = yield from copies.audiences()
        count = sum(map(len, audiences.values()))
        fan_out = None  # names the exchange if there are so many copies that they are paced
        if is_wide(count, copies.extra_bytes):
            exchange = completion.messages[part.start].route.exchange
            fan_out = exchange.namespace, exchange.name
        shares: dict[tuple[bool, int], list[_Share]] = {}
        for way, topic_ids in audiences.items():
            bundles = copies.bundles(completion.messages, way)
            found = yield from self._find_topics(completion, bundles, topic_ids)
            for key, topics in found.items():
                shares.setdefault(key, []).append(_Share(bundles, topics))
            if len(audiences) > 1:
                yield
        for number, (lane, delay_s, lane_shares) in enumerate(_lanes(completion, shares, fan_out)):
            if number:
                yield
            has_several = len(lane_shares) > 1 or len(lane_shares[0].topics) > 1
            if lane.host_id and (has_several or fan_out is not None):
                self._submit_together(completion, lane_shares, lane, delay_s)
                yield
            else:
                yield from self._submit_each(completion, lane_shares, fan_out)

    def _encode(self, completion: _Completion, part: range) -> Steps[_Part]:
        """Serializes the copies, and sends those for transient queues."""
        messages = completion.messages
        copies = _Part()
        encoded = copies.encoded
        delayed = copies.delayed
        for message_index in part:
            if (failure := completion.failures[message_index]) is not None:
                completion.report(message_index, None, failure)
                continue
            route, data, _ = messages[message_index]
            data += route.field
            encoded[message_index] = data
            if route.is_routed:
                self._counters.routed_messages += 1
            else:
                self.unroutable.at_exchange(route.exchange, route.key)
            if route.delayed:
                delayed[message_index] = delayed_copy(data)
                yield
            if route.topic_ids:
                copies.indexes.setdefault(route, []).append(message_index)
            for target in route.targets:
                completion.unanswered += 1
                enqueued = partial(self._enqueued, completion, target, message_index)
                is_delayed = route.delayed and target.storage_id in route.delayed
                copy = delayed[message_index] if is_delayed else data
                self._transient.submit(target, copy, enqueued, completion.sequence.transaction)
                if route.extra_copies:
                    yield
            copies.extra_bytes += route.extra_copies * (len(data) + COPY_BYTES)
        return copies

    def _find_topics(
        self, completion: _Completion, bundles: list[_Bundle], topic_ids: list[str]
    ) -> Steps[dict[tuple[bool, int], list[Topic]]]:
        """Returns the topics by (whether a consumer waits there, id of the shared group that takes
        their copies together or 0)."""
        groups = self._publisher.groups
        takes_any_size = len(topic_ids) > 1
        is_plain = all(
            bundle.partition is None and (takes_any_size or bundle.size <= BATCH_BYTES_MAX)
            for bundle in bundles
        )
        found: dict[tuple[bool, int], list[Topic]] = {}
        for number, topic_id in enumerate(topic_ids, 1):
            if (topic := self._catalog.topic_by_id(topic_id)) is None:
                for bundle in bundles:
                    for message_index in bundle.indexes:
                        completion.queue_deleted(message_index)
            else:
                completion.sequence.last_topics.append(topic)
                host_id = groups.requests.host_of(topic) if is_plain else 0
                found.setdefault((topic.number in groups.awaited, host_id), []).append(topic)
            if not number % _LOOKUPS_PER_STEP:
                yield
        return found

    def _submit_together(
        self, completion: _Completion, shares: list[_Share], lane: Lane, delay_s: float
    ) -> None:
        """Submits a lane's copies at once, so that they share a request."""
        for bundles, topics in shares:
            for bundle in chain.from_iterable(map(_Bundle.batches, bundles)):
                completion.unanswered += 1
                self._publisher.submit_copies(
                    topics,
                    bundle.records,
                    completion.options,
                    partial(self._listener, completion, bundle.indexes),
                    completion.answer,
                    has_dedup_ids=bundle.has_dedup_ids,
                    lane=lane,
                    delay_s=delay_s,
                )

    def _submit_each(
        self, completion: _Completion, shares: list[_Share], fan_out: Hashable
    ) -> Steps[None]:
        is_first = True
        for bundles, topics in shares:
            for topic in topics:
                if not is_first:
                    yield
                is_first = False
                for bundle in bundles:
                    self._publisher.submit(
                        topic,
                        bundle.records,
                        completion.options,
                        self._listener(completion, bundle.indexes, topic),
                        has_dedup_ids=bundle.has_dedup_ids,
                        fan_out=fan_out,
                        partition=bundle.partition,
                    )

    async def store(
        self,
        messages: Sequence[RoutedMessage],
        deadline: Deadline,
        transaction: bytes = b"",
        on_refusal: RefusalListener | None = None,
    ) -> Failures:
        """Waits for room, sends the messages and returns their results."""
        try:
            async with asyncio.timeout_at(deadline.at):
                await self.room(self.topics_of(messages))
        except TimeoutError:
            raise no_room() from None
        sequence = CopySequence(self._work, transaction=transaction, on_refusal=on_refusal)
        return await answered(
            messages,
            lambda part, done: self.send(sequence, part, [None] * len(part), deadline.at, done),
        )

    def topics_of(self, messages: Sequence[RoutedMessage]) -> list[Topic]:
        routes = {message.route: None for message in messages}
        ids = {topic_id: None for route in routes for topic_id in route.topic_ids}
        return [topic for topic in map(self._catalog.topic_by_id, ids) if topic is not None]

    def has_room(self, topics: Sequence[Topic]) -> bool:
        return self._transient.has_room and self._publisher.has_room(topics)

    async def room(self, topics: Sequence[Topic]) -> None:
        for topic in topics or (None,):
            await self._publisher.room(topic)
        await self._transient.room()

    def _stored(
        self, completion: _Completion, indexes: list[int], topic: Topic, outcomes: list[Outcome]
    ) -> None:
        for message_index, outcome in zip(indexes, outcomes, strict=True):
            if isinstance(outcome, RequestRefused):
                # The partition's leader may learn of a deletion before this node does.
                if outcome.reason in _DELETED or self._catalog.topic(topic.number) is None:
                    completion.queue_deleted(message_index)
                else:
                    self._refused(completion, topic.topic_id, topic.name, message_index, outcome)
        completion.answer()

    def _listener(self, completion: _Completion, indexes: list[int], topic: Topic) -> OnOutcomes:
        """Makes one topic's copies a part of the submission, and returns the part's callback."""
        completion.unanswered += 1
        return partial(self._stored, completion, indexes, topic)

    def _enqueued(
        self,
        completion: _Completion,
        target: TransientTarget,
        message_index: int,
        refused: RequestRefused | None,
    ) -> None:
        if refused is not None:
            self._refused(completion, target.storage_id, target.key, message_index, refused)
        completion.answer()

    def _refused(
        self,
        completion: _Completion,
        storage_id: str,
        queue: str,
        message_index: int,
        refused: RequestRefused,
    ) -> None:
        completion.report(message_index, storage_id, refused)
        exchange = completion.messages[message_index].route.exchange.name
        if exchange != DEFAULT_EXCHANGE and is_by_queue(refused):
            self._refused_copies.add(storage_id, queue, refused)
            if completion.sequence.ignores_subscribers and not asks_for_nack(refused):
                completion.miss(message_index, refused)
                return
        completion.fail(message_index, refused)


def _lanes(
    completion: _Completion, shares: dict[tuple[bool, int], list[_Share]], fan_out: Hashable
) -> Iterator[tuple[Lane, float, list[_Share]]]:
    """Takes the shares as `_find_topics` has sorted them, and yields each lane with its delay and
    its shares. A few awaited copies of a wide fan-out come first, in lanes of their own."""
    is_withdrawable = completion.sequence.is_withdrawable
    counts = {False: 0, True: 0}  # of topics, by whether they are awaited
    if fan_out is not None:
        for (is_awaited, _), host_shares in shares.items():
            counts[is_awaited] += sum([len(share.topics) for share in host_shares])
    awaited_go_first = 0 < counts[True] <= _AWAITED_SHARE_MAX * counts[False]
    others: dict[int, list[_Share]] = {}
    for (is_awaited, host_id), host_shares in shares.items():
        if is_awaited and awaited_go_first:
            yield Lane(host_id, (fan_out, "awaited"), is_withdrawable), 0, host_shares
        else:
            others.setdefault(host_id, []).extend(host_shares)
    delay_s = 0.0
    if awaited_go_first or completion.is_awaited_live:
        delay_s = min(_DELAY_S_MAX, _DELAY_S_PER_COPY * counts[False])
    for host_id, host_shares in others.items():
        yield Lane(host_id, fan_out, is_withdrawable), delay_s, host_shares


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
    """Divides messages by the size of their additional and transient copies. Messages that each go
    to one replicated queue stay together, however many they are."""
    first = 0
    size = 0
    for message_index, (route, data, _) in enumerate(messages):
        if size >= SLICE_BYTES:
            yield messages[first:message_index]
            first = message_index
            size = 0
        size += COPY_BYTES * route.extra_copies + (len(data) if route.targets else 0)
    yield messages[first:]
