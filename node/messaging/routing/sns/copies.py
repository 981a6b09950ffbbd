"""Sends the copies of messages whose routes include SNS subscriptions.

Such a message becomes one message for each form (forms.py), whose route is a *part* of the whole.
A copy that its queue refuses goes to the subscription's dead-letter queue in a second round, or is
counted as undelivered.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from node.base.records.headers import sns_topic_field
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps
from node.log.produce.publications import PublishOptions
from node.messaging.routing.copies import CopySender, CopySequence, Failures, RoutedMessage
from node.messaging.routing.refusals import RefusedByAll, asks_for_nack, is_by_queue
from node.messaging.routing.router import Route, RoutedQueue
from node.messaging.routing.sns.forms import CopyForm, Notification, SnsOptions
from node.store.metadata.routing.model import StoredExchange

# Each copy comes with the index of its message.
_Copies = list[tuple[int, RoutedMessage]]
# Learns of a queue that has refused the message of an index.
_OnRefusal = Callable[[int, RoutedQueue, RequestRefused], None]


class SnsCopySender(CopySender):
    """Completes CopySender with the copies for subscriptions."""

    def __init__(self, *arguments: Any, sns: SnsOptions) -> None:
        super().__init__(*arguments)
        self._options = sns

    def _with_subscribers(
        self,
        sequence: CopySequence,
        options: PublishOptions,
        messages: Sequence[RoutedMessage],
        failures: Failures,
        done: Callable[[Failures], None],
    ) -> Steps[None]:
        sending = partial(self._sending, sequence, options)
        return _Submission(self, sequence, messages, failures, done, sending).begin()

    def for_transaction(self, messages: Sequence[RoutedMessage]) -> Steps[Sequence[RoutedMessage]]:
        """Returns the copies that a transaction stores. It can have no deduplication ids."""
        if not any(message.route.has_subscribers for message in messages):
            return messages

        def lose(index: int, queue: RoutedQueue, _refused: RequestRefused) -> None:
            self.count_undelivered(messages[index].route.exchange, queue.name)

        copies: _Copies = []
        for index, message in enumerate(messages):
            copies += yield from self.copies_of(index, message, lose, deduplicates=False)
        return [copy for _, copy in copies]

    def copies_of(
        self, index: int, message: RoutedMessage, lose: _OnRefusal, *, deduplicates: bool = True
    ) -> Steps[_Copies]:
        """Returns a message in each form. One that is too large for a queue goes to its dead-letter
        queue, or else to `lose`."""
        route = message.route
        if not route.has_subscribers:
            return [(index, message)]
        for topic, binding in route.missing_subscribers:
            missing = RequestRefused(
                "SUBSCRIPTION_NOT_FOUND", "the subscribed queue does not exist"
            )
            self._refused_copies.add(binding.queue_key, binding.queue_key, missing)
            self.count_undelivered(topic, binding.destination)
            yield
        notification = Notification(message.data, self._options)
        copies: _Copies = []
        parts = list(_parts_of(route).items())
        for form, part in parts:  # The list grows.
            if form is None:
                copies.append((index, message._replace(route=part)))
            elif (copy := notification.copy(form, deduplicates=deduplicates)) is not None:
                copies.append((index, RoutedMessage(part, *copy)))
            else:
                parts += self._refuse_size(index, form, part, lose)
            yield
        return copies

    def _refuse_size(
        self, index: int, form: CopyForm, part: Route, lose: _OnRefusal
    ) -> Iterator[tuple[CopyForm | None, Route]]:
        """Yields the parts that lead to the dead-letter queues instead."""
        text = f"the message exceeds the queue's MaximumMessageSize of {form.bytes_max} bytes"
        refused = RequestRefused("RECORD_TOO_LARGE", text)
        for queue in part.destinations:
            self._refused_copies.add(queue.topic_id, queue.resource, refused)
            if queue.redrive is None:
                lose(index, queue, refused)
        yield from _parts_of(_redrive_route(part, part.destinations)).items()

    def count_undelivered(self, topic: StoredExchange, queue: str) -> None:
        self.unroutable.for_subscriber(topic, queue)


class _Submission:
    """Sends the copies of one call of `send` in rounds, and combines their results."""

    def __init__(
        self,
        sender: SnsCopySender,
        sequence: CopySequence,
        messages: Sequence[RoutedMessage],
        failures: Failures,
        done: Callable[[Failures], None],
        sending: Callable[..., Steps[None]],
    ) -> None:
        self._sender = sender
        self._sequence = sequence
        self._messages = messages
        self._failures = failures
        self._done = done
        self._sending = sending
        self._copies: _Copies = []  # of the current round
        # By the `id` of a copy and the storage id of a queue, or None for all its queues.
        self._refusals: dict[int, dict[str | None, RequestRefused]] = {}

    def begin(self) -> Steps[None]:
        pending = []
        for index, message in enumerate(self._messages):
            if (failure := self._failures[index]) is None:
                pending.append((index, message))
            else:
                self._report(index, None, failure)
        return self._round(pending)

    def _round(self, messages: _Copies) -> Steps[None]:
        self._copies = []
        self._refusals = {}
        for index, message in messages:
            self._copies += yield from self._sender.copies_of(index, message, self._lose)
        copies = [copy for _, copy in self._copies]
        yield from self._sending(copies, self._end_round, self._note_refusal)

    def _note_refusal(
        self, copy: RoutedMessage, storage_id: str | None, refused: RequestRefused
    ) -> None:
        self._refusals.setdefault(id(copy), {})[storage_id] = refused

    def _end_round(self, results: Failures) -> None:
        redriven: _Copies = []
        for (index, copy), result in zip(self._copies, results, strict=True):
            refusals = self._refusals.get(id(copy), {})
            if not copy.route.has_subscribers:
                for storage_id, refused in refusals.items():
                    self._report(index, storage_id, refused)
                is_only_copy = copy is self._messages[index]
                if result and (is_only_copy or not isinstance(result, RefusedByAll)):
                    self._fail(index, result)
            elif refusals and (queues := self._settle(index, copy.route, refusals)):
                route = _redrive_route(copy.route, queues)
                redriven.append((index, self._messages[index]._replace(route=route)))
        if redriven:
            self._sequence.add(self._round(redriven))
        else:
            self._done(self._failures)

    def _settle(
        self, index: int, part: Route, refusals: Mapping[str | None, RequestRefused]
    ) -> list[RoutedQueue]:
        """Handles the refusals of one copy. Returns the queues for which it is to be redriven."""
        redriven = []
        for queue in part.destinations:
            if (refused := refusals.get(queue.storage_id)) is None:
                continue
            if not is_by_queue(refused):
                self._report(index, queue.storage_id, refused)
                self._fail(index, refused)
            elif queue.redrive is not None:
                redriven.append(queue)
            else:
                self._lose(index, queue, refused)
        return redriven

    def _lose(self, index: int, queue: RoutedQueue, refused: RequestRefused) -> None:
        """Handles a copy that neither its queue nor a dead-letter queue takes. A publisher learns
        of it only if a later attempt can succeed."""
        self._report(index, queue.storage_id, refused)
        is_full = asks_for_nack(refused) or refused.reason == "DEDUP_FULL"
        if is_full or not self._sequence.ignores_subscribers:
            self._fail(index, refused)
        else:
            self._sender.count_undelivered(self._messages[index].route.exchange, queue.name)

    def _report(self, index: int, storage_id: str | None, refused: RequestRefused) -> None:
        """Tells the sender of a refusal. It knows only the queues of its route, so that of a
        dead-letter queue counts for the subscriptions that have it."""
        if self._sequence.on_refusal is None:
            return
        message = self._messages[index]
        queues = message.route.destinations
        storage_ids = [storage_id]
        if storage_id is not None and storage_id not in message.route.topic_ids:
            storage_ids += (
                one.topic_id for one in queues if one.redrive and one.redrive.topic_id == storage_id
            )
        for one_id in storage_ids:
            self._sequence.on_refusal(message, one_id, refused)

    def _fail(self, index: int, failure: RequestRefused) -> None:
        if self._failures[index] is None or failure.is_temporary:
            self._failures[index] = failure


def _parts_of(route: Route) -> Mapping[CopyForm | None, Route]:
    """Divides a route by form. The queues of ordinary bindings have none."""
    if route.parts is None:
        queues: dict[CopyForm | None, list[RoutedQueue]] = {}
        for queue in route.destinations:
            queues.setdefault(queue.form, []).append(queue)
        parts = {form: Route(route.exchange, some) for form, some in queues.items()}
        for form, part in parts.items():
            if form is not None:
                part.field = sns_topic_field(route.exchange.name)
        route.parts = parts
    return route.parts


def _redrive_route(part: Route, queues: Sequence[RoutedQueue]) -> Route:
    return Route(part.exchange, [queue.redrive for queue in queues if queue.redrive is not None])
