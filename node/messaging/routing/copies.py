"""Sends a copy of each routed message to each of its queues, and reports one result per message.

The router has given each message a `Route`, which lists its queues. They are of two kinds: a
replicated queue is stored in a topic, and a transient queue exists only in some node's memory.

Suppose that a publisher sends two messages, and both go to the replicated queues `audit` and `mail`
and to the transient queue `replies`:

1. `send` creates a `Submission`, which holds the two messages and collects the queues' answers.
2. `CopySteps` builds the six copies, and passes them on. `replies` takes its two one by one, while
   `audit` and `mail` each get a batch.
3. The queues answer, later and in any order. After the last answer, `_finish` gives the publisher
   one result for each message.

Step 2 can pause to let the node serve other clients. To keep its messages in order, each publisher
therefore has a `CopySequence`, which runs that step for one submission after another. One message
for one replicated queue needs no pause, and `SingleCopySender` submits it at once if it can.

A queue may refuse its copy. The Submission then lists it in one of three places, for `_finish`:

- `dead_letters`, if the refusal is permanent and the queue has a dead-letter queue for SNS. The
  copy goes there instead.
- `dropped_copies`, if the queue has been deleted, or its settings refuse the copy. The message
  fails if a replicated queue has refused it; see submission.py.
- `failures` otherwise, for example after a timeout. The message fails.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.log.produce.publications import PublishOptions
from node.log.produce.publisher import BatchingPublisher
from node.messaging.queues.transient.service import TransientQueues
from node.messaging.routing.back_pressure import BackPressure
from node.messaging.routing.copy_steps import CopySteps
from node.messaging.routing.fan_out import FanOut
from node.messaging.routing.forms import CopyForms
from node.messaging.routing.single_copy import SingleCopySender
from node.messaging.routing.statistics import RoutingStatistics
from node.messaging.routing.submission import CopySequence, Failures, RoutedMessage, Submission
from node.store.metadata.catalog import TopicCatalog


class CopySender:
    """Sends copies. Each queue gets the messages of one CopySequence in the order of the calls."""

    def __init__(
        self,
        catalog: TopicCatalog,
        publisher: BatchingPublisher,
        transient: TransientQueues,
        forms: CopyForms,
        statistics: RoutingStatistics,
        work: WorkBudget,
    ) -> None:
        self._catalog = catalog  # finds topics by their ids
        self.publisher = publisher  # stores a batch in a topic
        self.forms = forms  # converts a message for a queue that needs it, as SNS does
        self.statistics = statistics
        self.work = work  # runs generators, with pauses
        fan_out = FanOut(catalog, publisher)
        self._steps = CopySteps(forms, fan_out, transient, statistics, self._finish)
        self._single_copy = SingleCopySender(catalog, publisher, statistics, self._finish)
        self.back_pressure = BackPressure(catalog, publisher, transient)  # Callers wait here first.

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
        if is_single_copy and self._single_copy.try_submit(submission):
            return
        sequence.add(self._steps.submit_all(submission))

    def withdraw(self, sequence: CopySequence) -> None:
        """Times out the unanswered copies of a publisher that has left. They may yet be stored."""
        sequence.withdraw()
        self.publisher.end_withdrawn_soon()

    def _finish(self, submission: Submission) -> None:
        """Runs when every queue has answered. Usually they have all stored their copies.

        If it sends dead letters, it runs once more after their answers. There is no third time,
        because a Submission never lists a refused dead letter in `dead_letters`.
        """
        if submission.dead_letters:
            # This sends further copies, so it takes its turn among the publisher's messages.
            submission.sequence.add(self._steps.submit_dead_letters(submission))
        elif submission.dropped_copies:
            # This sends nothing, so it need not wait for them.
            self.work.start(self._report_with_dropped_copies(submission))
        else:
            submission.done(submission.failures)

    def _report_with_dropped_copies(self, submission: Submission) -> Steps[None]:
        yield from submission.fail_refused_messages()
        submission.done(submission.failures)
