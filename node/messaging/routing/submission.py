"""Combines the answers of many queues into one result for each message.

A message has one result, but each of its queues answers for itself. Suppose that one of three
queues refuses its copy:

- If the queue is unavailable, the message fails, so that the publisher repeats it.
- If the queue is full and has `reject-publish`, the message fails, as that setting asks.
- If the queue's settings refuse the copy, for example for its size, the message fails with a
  RefusedByQueue. Adapters report that without closing the publisher's channel.
- If that queue is exclusive, the message fails only if none of its queues has stored it.
- If the queue has been deleted, the copy ends with it. But a queue that was deleted as empty cannot
  have had the copy, so the message then fails if none of its queues has stored it.

If copy_checks.py predicts such a refusal, a publisher that would retry gets it before any copy is
sent.

An SNS subscription with a RedrivePolicy gets a second chance before these rules apply: its refused
copy is sent to its dead-letter queue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from node.base.rpc.errors import RequestRefused
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.log.produce.publications import OnOutcomes, Outcome, PublishOptions
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.routing.copy_checks import find_refusal
from node.messaging.routing.refusals import (
    MayName,
    RefusedByAllQueues,
    RefusedByQueue,
    asks_for_nack,
    explained,
    is_by_queue,
    is_valid,
    name_none,
)
from node.messaging.routing.router import Route, RoutedQueue
from node.messaging.routing.statistics import RoutingStatistics
from node.store.metadata.backlogs import without_backlog_name
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.model import Topic

# For each message, why one of its copies was refused.
Failures = list[RequestRefused | None]
# Where to send some messages of a submission, by their indexes.
RoutesByIndex = dict[int, Route]
# The route to the queues that share a record, the record, and whether it has a dedup id.
CopyRecord = tuple[Route, bytes, bool]

_DELETED = ("TOPIC_NOT_FOUND", "TOPIC_REPLACED")
_QUEUE_DELETED = RequestRefused("TOPIC_NOT_FOUND", "the queue was deleted")


class RoutedMessage(NamedTuple):
    """Holds a serialized record without the exchange header, and where it goes."""

    route: Route
    data: bytes
    has_dedup_id: bool = False


# Learns of a copy that is not stored, with the `storage_id` of its queue, or None for all copies.
RefusalListener = Callable[[RoutedMessage, str | None, RequestRefused], None]


class CopySequence:
    """Keeps the submissions of one caller in order while they wait for the work budget.

    A copy that a queue's settings refuse fails its message. If the caller `ignores_subscribers`,
    the rules above apply. With a `transaction`, the copies for transient queues are only prepared.
    """

    def __init__(
        self,
        work: WorkBudget,
        *,
        ignores_subscribers: bool = False,
        on_refusal: RefusalListener | None = None,
        may_name: MayName = name_none,
        transaction: bytes = b"",
        is_withdrawable: bool = False,
    ) -> None:
        self.transaction = transaction
        self.is_withdrawable = is_withdrawable
        self.is_withdrawn = False
        self.on_refusal = on_refusal
        self.may_name = may_name
        # These got copies of the latest submission. OrderedPublisher waits while they are full.
        self.last_topics: list[Topic] = []
        self.ignores_subscribers = ignores_subscribers
        self.checks_first = False  # A message that is certain to fail is sent to no queue.
        self._work = work
        self.unfinished: deque[Steps[None]] = deque()  # Only the first of them is running.
        self._idle = asyncio.Event()

    def withdraw(self) -> None:
        self.is_withdrawn = True

    async def idle(self) -> None:
        while self.unfinished:
            self._idle.clear()
            await self._idle.wait()

    def add(self, steps: Steps[None]) -> None:
        self.unfinished.append(steps)
        if len(self.unfinished) == 1:
            self._work.start(self._steps())

    def _steps(self) -> Steps[None]:
        while self.unfinished:
            yield from self.unfinished[0]
            self.unfinished.popleft()
        self._idle.set()


class _DeadLetter(NamedTuple):
    """A subscribed queue whose copy goes to its dead-letter queue, and why."""

    queue: RoutedQueue
    refusal: RequestRefused


@dataclass(slots=True, eq=False)
class Submission:
    """Holds the messages of one call of `CopySender.send`, and collects the queues' answers."""

    _catalog: TopicCatalog
    _statistics: RoutingStatistics
    sequence: CopySequence
    options: PublishOptions
    messages: Sequence[RoutedMessage]
    failures: Failures
    done: Callable[[Failures], None]
    defers_wide_fan_outs: bool
    _unanswered: int = 0  # requests to queues
    _on_last_answer: Callable[[Submission], None] | None = None
    # The rest is keyed by the index of a message.
    # The storage ids of the queues that lack their copy, because of their settings or deletion.
    dropped_copies: dict[int, set[str]] = field(default_factory=dict)
    # The error that the message gets if all its copies are dropped.
    _drop_reasons: dict[int, RequestRefused] = field(default_factory=dict)
    # The refusals by replicated queues, each of which fails its message, with their storage ids.
    _replicated_refusals: dict[int, tuple[str, RequestRefused]] = field(default_factory=dict)
    # The refused copies that have yet to be sent to dead-letter queues.
    dead_letters: dict[int, list[_DeadLetter]] = field(default_factory=dict)
    # Once they have been sent, all further answers come from those queues.
    _sent_dead_letters: dict[int, list[_DeadLetter]] | None = None

    # --- what to send

    def routes_to_send(self, start: int, end: int) -> RoutesByIndex:
        """Returns the routes of a range of messages. One that has failed already is left out, and
        reported to the sequence's `on_refusal`."""
        routes = {}
        for index, message in enumerate(self.messages[start:end], start):
            if (failure := self.failures[index]) is None:
                routes[index] = message.route
            else:
                self._report(index, None, failure)
        return routes

    def withholds(self, index: int, records: Sequence[CopyRecord]) -> Steps[bool]:
        """Returns whether a queue is certain to fail the message, so that no copy may be sent."""
        if not self.sequence.checks_first or self._sent_dead_letters is not None:
            return False
        for route, record, has_dedup_id in records:
            found = yield from find_refusal(self._catalog, route, record, has_dedup_id=has_dedup_id)
            if found is not None:
                self.queue_refused(index, found.topic.topic_id, found.topic.name, found.refusal)
        _, refusal = self._replicated_refusals.get(index, ("", self.failures[index]))
        if refusal is not None:
            self.dead_letters.pop(index, None)
            self._report(index, None, refusal)
        return refusal is not None

    def take_dead_letter_routes(self) -> Steps[RoutesByIndex]:
        """Empties `dead_letters`, and returns the routes to their dead-letter queues."""
        self._sent_dead_letters = self.dead_letters
        self.dead_letters = {}
        routes = {}
        for index, letters in sorted(self._sent_dead_letters.items()):
            subscribers = [letter.queue for letter in letters]
            routes[index] = self.messages[index].route.redriven(subscribers)
            yield
        return routes

    # --- waiting for answers

    def expect_answer(self) -> Callable[[], None]:
        """Counts a request, and returns the callback for its end."""
        self._unanswered += 1
        return self._count_answer

    def expect_topic_answer(self, indexes: list[int], topic: Topic) -> OnOutcomes:
        """Counts a request with the messages at `indexes`, and returns its callback."""
        self._unanswered += 1
        return partial(self._topic_answered, indexes, topic)

    def expect_transient_answer(
        self, index: int, target: TransientTarget
    ) -> Callable[[RequestRefused | None], None]:
        """Counts a request to a transient queue, and returns its callback."""
        self._unanswered += 1
        return partial(self._transient_queue_answered, index, target)

    def after_last_answer(self, callback: Callable[[Submission], None]) -> None:
        """Calls back once, when all requests have been answered, but never before this returns."""
        if self._unanswered:
            self._on_last_answer = callback
        else:
            asyncio.get_running_loop().call_soon(callback, self)

    def _topic_answered(self, indexes: list[int], topic: Topic, outcomes: list[Outcome]) -> None:
        for index, outcome in zip(indexes, outcomes, strict=True):
            if isinstance(outcome, RequestRefused):
                self.topic_refused(index, topic, outcome)
        self._count_answer()

    def _transient_queue_answered(
        self, index: int, target: TransientTarget, refusal: RequestRefused | None
    ) -> None:
        if refusal is not None:
            self.queue_refused(index, target.storage_id, target.key, refusal)
        self._count_answer()

    def _count_answer(self) -> None:
        self._unanswered -= 1
        if not self._unanswered and (callback := self._on_last_answer) is not None:
            self._on_last_answer = None
            callback(self)

    # --- copies that are not stored

    def topic_refused(self, index: int, topic: Topic, refusal: RequestRefused) -> None:
        # The partition's leader may learn of a deletion before this node does.
        if refusal.reason in _DELETED or self._catalog.topic(topic.number) is None:
            self.queue_deleted(index, topic.topic_id)
        else:
            self.queue_refused(index, topic.topic_id, topic.name, refusal)

    def queue_deleted(self, index: int, storage_id: str) -> None:
        if self.messages[index].route.is_provisional:
            self._fail(index, deleted_while_cut_off())
        else:
            self._not_stored(index, storage_id, _QUEUE_DELETED)

    def queue_refused(
        self, index: int, storage_id: str, name: str, refusal: RequestRefused
    ) -> None:
        if self._is_by_bound_queue(index, refusal):
            self._statistics.refused.add(storage_id, name, refusal)
        self._not_stored(index, storage_id, refusal)

    def _report(self, index: int, storage_id: str | None, refusal: RequestRefused) -> None:
        if self.sequence.on_refusal is not None:
            self.sequence.on_refusal(self.messages[index], storage_id, refusal)

    def _not_stored(self, index: int, storage_id: str, refusal: RequestRefused) -> None:
        if self._sent_dead_letters is not None:
            self._dead_letter_refused(index, self._sent_dead_letters[index], storage_id, refusal)
            return
        queue = self.messages[index].route.subscribers.get(storage_id)
        if queue is not None and queue.redrive is not None and _is_redrivable(refusal):
            self.dead_letters.setdefault(index, []).append(_DeadLetter(queue, refusal))
        else:
            self._give_up(index, storage_id, refusal)

    def _dead_letter_refused(
        self, index: int, letters: list[_DeadLetter], storage_id: str, refusal: RequestRefused
    ) -> None:
        """The caller knows only the subscribed queues, so the refusal counts as theirs."""
        for queue, first_refusal in letters:
            if queue.redrive is not None and queue.redrive.storage_id == storage_id:
                is_final = self._may_drop(index, queue.storage_id, refusal)
                is_first = is_final and first_refusal is not _QUEUE_DELETED
                self._give_up(index, queue.storage_id, first_refusal if is_first else refusal)

    def _give_up(self, index: int, storage_id: str, refusal: RequestRefused) -> None:
        """Either fails the message, or leaves the decision to `fail_refused_messages`."""
        if refusal is not _QUEUE_DELETED:
            self._report(index, storage_id, refusal)
        if not self._may_drop(index, storage_id, refusal):
            self._fail(index, self._as_visible(index, storage_id, refusal))
            return
        self.dropped_copies.setdefault(index, set()).add(storage_id)
        route = self.messages[index].route
        if refusal is not _QUEUE_DELETED:
            self._drop_reasons[index] = refusal
            if storage_id in route.subscribers or self._catalog.topic_by_id(storage_id):
                self._replicated_refusals[index] = storage_id, refusal
        elif storage_id not in route.subscribers and self._catalog.was_deleted_as_empty(storage_id):
            self._drop_reasons.setdefault(index, refusal)
        if storage_id in route.subscribers:
            self._statistics.unroutable.for_subscriber(
                route.exchange, route.subscribers[storage_id].name
            )

    def _as_visible(self, index: int, storage_id: str, refusal: RequestRefused) -> RequestRefused:
        if (unnamed := without_backlog_name(refusal)) is refusal:
            return refusal
        queues = self.messages[index].route.destinations
        is_visible = any(self.sequence.may_name(q) for q in queues if q.storage_id == storage_id)
        return refusal if is_visible else unnamed

    def _may_drop(self, index: int, storage_id: str, refusal: RequestRefused) -> bool:
        if refusal is _QUEUE_DELETED:
            return True
        if not self.sequence.ignores_subscribers or asks_for_nack(refusal):
            return False
        # Here the subscription has added the id, and a retry does no harm to the other queues.
        if refusal.reason == "DEDUP_FULL" and storage_id in self.messages[index].route.subscribers:
            return False
        return self._is_by_bound_queue(index, refusal)

    def _is_by_bound_queue(self, index: int, refusal: RequestRefused) -> bool:
        """At the default exchange, the publisher has chosen the queue itself."""
        exchange = self.messages[index].route.exchange
        return exchange.name != DEFAULT_EXCHANGE and is_by_queue(refusal)

    def _fail(self, index: int, failure: RequestRefused) -> None:
        """Keeps a failure that is worth a retry in preference to a final one."""
        if self.failures[index] is None or failure.is_temporary:
            self.failures[index] = failure

    def fail_refused_messages(self) -> Steps[None]:
        """Fails the messages that a replicated queue has refused, or that no queue has stored."""
        for index, last_refusal in self._drop_reasons.items():
            route, data, _ = self.messages[index]
            if self.failures[index] is not None:
                continue
            if index in self._replicated_refusals:
                storage_id, refusal = self._replicated_refusals[index]
                named = refusal  # The adapter of SNS names a subscribed queue in its own words.
                if storage_id not in route.subscribers:
                    named = explained(refusal, route, storage_id, self.sequence.may_name)
                failure = RefusedByQueue.from_error(named.error)
            elif len(self.dropped_copies[index]) > route.extra_copies:
                refusal = last_refusal
                failure = RefusedByAllQueues.from_error(refusal.error)
            else:
                continue
            is_own_fault = not is_valid(data + route.exchange_header)
            self.failures[index] = refusal if is_own_fault else failure
            yield


def _is_redrivable(refusal: RequestRefused) -> bool:
    """Returns whether the queue certainly lacks the copy, and would refuse a prompt retry too."""
    is_disk_full = refusal.reason == "DISK_FULL" and refusal.error.outcome_known
    return refusal is _QUEUE_DELETED or is_disk_full or is_by_queue(refusal)


def deleted_while_cut_off() -> RequestRefused:
    text = "the destination was deleted while this node had no contact with the controller"
    return RequestRefused("OPERATION_CONFLICT", text, retriable=True)
