"""Sends one message to one replicated queue, which is the commonest case of routing.

The general steps in copy_steps.py can pause, because a message may have thousands of queues. A
single copy needs no pause, and is spared the cost of their generators. Each step then comes down to
one statement, and a change to the step must be made here too:

    general step                 for a single copy
    `RoutingStatistics.count`    counts one message
    `build_copies`               appends the exchange header to the record
    `FanOut.submit`              notes the topic for back-pressure, and submits one batch
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from node.base.rpc.errors import RequestRefused
from node.log.produce.publications import Outcome
from node.log.produce.publisher import BatchingPublisher
from node.messaging.routing.statistics import RoutingStatistics
from node.messaging.routing.submission import Submission
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables


class SingleCopySender:
    """Submits single copies at once, and calls `on_answered` when the queue has answered."""

    def __init__(
        self,
        catalog: TopicTables,
        publisher: BatchingPublisher,
        statistics: RoutingStatistics,
        on_answered: Callable[[Submission], None],
    ) -> None:
        self._catalog = catalog
        self._publisher = publisher
        self._statistics = statistics
        self._on_answered = on_answered

    def try_submit(self, submission: Submission) -> bool:
        """Takes a submission with one message for one topic. Returns False, and does nothing, if
        the message needs the general steps after all."""
        message = submission.messages[0]
        route = message.route
        has_failed = submission.failures[0] is not None
        needs_conversion = not route.is_plain
        would_overtake = bool(submission.sequence.unfinished)
        if has_failed or needs_conversion or would_overtake:
            return False
        topic = self._catalog.topic_by_id(route.topic_ids[0])
        if topic is None:  # The queue has been deleted.
            return False

        self._statistics.counters.routed_messages += 1
        record = message.data + route.exchange_header
        submission.sequence.last_topics = [topic]
        self._publisher.submit(
            topic,
            [record],
            submission.options,
            partial(self._topic_answered, submission, topic),
            has_dedup_ids=message.has_dedup_id,
            partition=route.partition,
        )
        return True

    def _topic_answered(
        self, submission: Submission, topic: Topic, outcomes: list[Outcome]
    ) -> None:
        outcome = outcomes[0]
        if isinstance(outcome, RequestRefused):
            submission.topic_refused(0, topic, outcome)
        self._on_answered(submission)
