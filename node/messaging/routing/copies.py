"""Sends a copy of each routed message to each of its queues.

The router has given each message a `Route`, which lists its queues. They are of two kinds: a
replicated queue is stored in a topic, and a transient queue exists only in some node's memory.

Suppose that a publisher sends two messages, and both go to the replicated queues `audit` and `mail`
and to the transient queue `replies`. `CopySender` takes these steps:

1. `send` creates a `Submission`, which holds the two messages and collects the queues' answers.
2. `_submit` builds the six copies, and passes them on. `replies` takes its two one by one, while
   `audit` and `mail` each get a batch.
3. The queues answer, later and in any order. After the last answer, `_finish` gives the publisher
   one result for each message.

A queue may refuse its copy. The Submission then lists it in one of three places, for `_finish`:

- `dead_letters`, if the refusal is permanent and the queue has a dead-letter queue for SNS. The
  copy goes there instead.
- `dropped_copies`, if the queue has been deleted, or its settings refuse the copy. The message
  fails if a replicated queue has refused it; see submission.py.
- `failures` otherwise, for example after a timeout. The message fails.

A message can have thousands of queues, and the node must serve other clients meanwhile. Step 2 is
therefore written as generators (`Steps`). Read each `yield` as "other work may run here", and each
`yield from` as an ordinary call. To keep its messages in order, each publisher has a
`CopySequence`, which runs its generators one after another.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from node.base.rpc.errors import RequestRefused
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.log.produce.publications import Outcome, PublishOptions
from node.log.produce.publisher import BatchingPublisher
from node.messaging.queues.transient.service import TransientQueues
from node.messaging.routing.back_pressure import BackPressure
from node.messaging.routing.copy_records import Copies, build_copies
from node.messaging.routing.fan_out import FanOut
from node.messaging.routing.forms import CopyForms
from node.messaging.routing.statistics import RoutingStatistics
from node.messaging.routing.submission import (
    CopySequence,
    Failures,
    RoutedMessage,
    RoutesByIndex,
    Submission,
)
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

_MESSAGES_PER_STEP = 1_000


class CopySender:
    """Sends copies. Each queue gets the messages of one CopySequence in the order of the calls."""

    def __init__(
        self,
        catalog: TopicTables,
        publisher: BatchingPublisher,
        transient: TransientQueues,
        forms: CopyForms,
        statistics: RoutingStatistics,
        work: WorkBudget,
    ) -> None:
        self._catalog = catalog  # finds topics by their ids
        self.publisher = publisher  # stores a batch in a topic
        self._fan_out = FanOut(catalog, publisher)  # divides copies into such batches
        self._transient = transient  # stores a copy in a transient queue
        self.forms = forms  # converts a message for a queue that needs it, as SNS does
        self.statistics = statistics
        self.work = work  # runs generators
        self.back_pressure = BackPressure(catalog, publisher, transient)  # Callers wait here first.

    # --- step 1: accept the messages -------------------------------------------------------------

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
        defers_wide_fan_outs: bool = False,
    ) -> None:
        """Starts to send the messages, and calls `done` in a later turn of the event loop.

        failures              for each message None, or an error if it must be skipped
        answer_by             the deadline for the queues' answers
        done                  gets `failures`, with the errors of the queues added
        waits_for_disk        makes a copy wait while a disk is full, instead of failing
        user                  is charged for the memory of the copies
        defers_wide_fan_outs  delays the copies for a crowd of queues by a few milliseconds, so that
                              an MQTT broadcast reaches the connected devices first
        """
        submission = Submission(
            self._catalog,
            self.statistics,
            sequence=sequence,
            options=PublishOptions(
                submitter=sequence, answer_by=answer_by, user=user, waits_for_disk=waits_for_disk
            ),
            messages=messages,
            failures=failures,
            done=done,
            defers_wide_fan_outs=defers_wide_fan_outs,
        )
        is_single_copy = len(messages) == 1 and messages[0].route.is_single_topic
        if is_single_copy and self._try_shortcut(submission):
            return
        sequence.add(self._submit_all(submission))

    def withdraw(self, sequence: CopySequence) -> None:
        """Times out the unanswered copies of a publisher that has left. They may yet be stored."""
        sequence.withdraw()
        self.publisher.end_withdrawn_soon()

    # --- step 2: pass the copies to the queues ---------------------------------------------------

    def _submit_all(self, submission: Submission) -> Steps[None]:
        """Submits the messages, a thousand at a time."""
        submission.sequence.last_topics = []  # FanOut lists them anew, for back-pressure.
        for start in range(0, len(submission.messages), _MESSAGES_PER_STEP):
            if start > 0:
                yield
            routes = submission.routes_to_send(start, start + _MESSAGES_PER_STEP)
            yield from self.statistics.count(routes.values())
            yield from self._submit(submission, routes)
        submission.after_last_answer(self._finish)

    def _submit(self, submission: Submission, routes: RoutesByIndex) -> Steps[None]:
        """Submits the message at each index to the queues of its route."""
        copies = yield from build_copies(self.forms, submission, routes)
        if copies.for_transient_queues:
            yield from self._submit_to_transient_queues(submission, copies)
        if copies.for_topics:
            yield from self._fan_out.submit(submission, copies)

    def _submit_to_transient_queues(self, submission: Submission, copies: Copies) -> Steps[None]:
        # A transaction writes to its topics itself, and sends only transient copies through here.
        # Their queues hold them back until it commits.
        transaction = submission.sequence.transaction
        for index, record, queues in copies.for_transient_queues:
            for queue in queues:
                on_answer = submission.expect_transient_answer(index, queue)
                self._transient.submit(queue, record, on_answer, transaction)
                if len(queues) > 1:
                    yield

    # --- step 3: report the results --------------------------------------------------------------

    def _finish(self, submission: Submission) -> None:
        """Runs once, when every queue has answered. Usually they have all stored their copies."""
        if submission.dead_letters:
            # This sends further copies, so it takes its turn among the publisher's messages.
            submission.sequence.add(self._submit_dead_letters(submission))
        elif submission.dropped_copies:
            # This sends nothing, so it need not wait for them.
            self.work.start(self._report_with_dropped_copies(submission))
        else:
            submission.done(submission.failures)

    def _report_with_dropped_copies(self, submission: Submission) -> Steps[None]:
        yield from submission.fail_refused_messages()
        submission.done(submission.failures)

    # --- a second try for dead letters -----------------------------------------------------------

    def _submit_dead_letters(self, submission: Submission) -> Steps[None]:
        """Repeats step 2, to send the refused copies to their dead-letter queues."""
        routes = yield from submission.take_dead_letter_routes()
        yield from self._submit(submission, routes)
        submission.after_last_answer(self._finish_dead_letters)

    def _finish_dead_letters(self, submission: Submission) -> None:
        """A copy that was refused again is dropped or has failed by now. There is no third try."""
        if submission.dropped_copies:
            self.work.start(self._report_with_dropped_copies(submission))
        else:
            submission.done(submission.failures)

    # --- a shortcut through step 2 ---------------------------------------------------------------

    def _try_shortcut(self, submission: Submission) -> bool:
        """Submits one message to one topic, which is the commonest case, without any generator.
        Returns False, and does nothing, if the message needs the general steps."""
        message = submission.messages[0]
        route = message.route
        is_skipped = submission.failures[0] is not None
        needs_conversion = not route.is_plain
        would_overtake = bool(submission.sequence.unfinished)
        if is_skipped or needs_conversion or would_overtake:
            return False
        topic = self._catalog.topic_by_id(route.topic_ids[0])
        if topic is None:  # The queue has been deleted.
            return False

        # For a single copy, each part of step 2 comes down to one statement, and must match it.
        self.statistics.counters.routed_messages += 1  # as in `statistics.count`
        record = message.data + route.exchange_header  # as in `build_copies`
        submission.sequence.last_topics = [topic]  # as in `FanOut.submit`, for back-pressure
        self.publisher.submit(
            topic,
            [record],
            submission.options,
            partial(self._finish_shortcut, submission, topic),
            has_dedup_ids=message.has_dedup_id,
            partition=route.partition,
        )
        return True

    def _finish_shortcut(
        self, submission: Submission, topic: Topic, outcomes: list[Outcome]
    ) -> None:
        """The only answer is also the last, so step 3 follows at once."""
        outcome = outcomes[0]
        if isinstance(outcome, RequestRefused):
            submission.topic_refused(0, topic, outcome)
        self._finish(submission)
