"""Builds the copies of a submission and passes them to their queues, without blocking the node.

A message can have thousands of queues, and the node must serve other clients meanwhile. The work is
therefore written as generators (`Steps`). Read each `yield` as "other work may run here", and each
`yield from` as an ordinary call. Nothing here waits for an answer: the Submission collects those.
"""

from __future__ import annotations

from collections.abc import Callable

from node.base.work.steps import Steps
from node.messaging.queues.transient.service import TransientQueues
from node.messaging.routing.copy_records import Copies, build_copies
from node.messaging.routing.fan_out import FanOut
from node.messaging.routing.forms import CopyForms
from node.messaging.routing.statistics import RoutingStatistics
from node.messaging.routing.submission import RoutesByIndex, Submission

_MESSAGES_PER_STEP = 1_000


class CopySteps:
    """Submits any number of copies, and has `on_answered` called when all queues have answered."""

    def __init__(
        self,
        forms: CopyForms,
        fan_out: FanOut,
        transient: TransientQueues,
        statistics: RoutingStatistics,
        on_answered: Callable[[Submission], None],
    ) -> None:
        self._forms = forms  # converts a message for a queue that needs it, as SNS does
        self._fan_out = fan_out  # stores copies in replicated queues, in batches
        self._transient = transient  # stores a copy in a transient queue
        self._statistics = statistics
        self._on_answered = on_answered

    def submit_all(self, submission: Submission) -> Steps[None]:
        """Submits the messages, a thousand at a time."""
        submission.sequence.last_topics = []  # FanOut lists them anew, for back-pressure.
        for start in range(0, len(submission.messages), _MESSAGES_PER_STEP):
            if start > 0:
                yield
            routes = submission.routes_to_send(start, start + _MESSAGES_PER_STEP)
            yield from self._statistics.count(routes.values())
            yield from self._submit(submission, routes)
        submission.after_last_answer(self._on_answered)

    def submit_dead_letters(self, submission: Submission) -> Steps[None]:
        """Submits the copies that their queues have refused to the dead-letter queues."""
        routes = yield from submission.take_dead_letter_routes()
        yield from self._submit(submission, routes)
        submission.after_last_answer(self._on_answered)

    def _submit(self, submission: Submission, routes: RoutesByIndex) -> Steps[None]:
        """Submits the message at each index to the queues of its route."""
        copies = yield from build_copies(self._forms, submission, routes)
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
