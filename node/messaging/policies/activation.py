"""Estimates what a restored or mirrored topic loses when it becomes active.

Nothing has been removed from it so far. It has no old settings, so every limit counts as new, and
so does the deadline of each message.
"""

from __future__ import annotations

from node.base.work.pace import paced
from node.messaging.policies import stricter
from node.messaging.policies.change import QueueVersion, TopicVersion
from node.messaging.policies.impact_estimate import Estimate
from node.store.metadata.policies.queues import (
    strategy_warnings,
)
from node.store.metadata.policies.subjects import owning_queue, topic_subject
from node.store.metadata.topics.model import Topic, namespace_of


async def add_activated_topic(estimate: Estimate, topic: Topic) -> None:
    """Adds the questions about a topic and its queues to the estimate."""
    change = estimate.change
    subject = topic_subject(change.old, topic)
    version = TopicVersion(topic, subject, change.new_policies.matching(subject))
    values = version.values()
    if values:
        estimate.report.impact.changed_topics += 1
    request = stricter.retention_request({}, values)
    settings = version.effective_settings()
    stricter.set_kept_backlog(request, settings, settings)
    request.counts_deadlines = not owning_queue(change.old, topic)  # Its queue would count them.
    estimate.questions.ask(topic, None, request)

    async for listed in paced(change.new.queues_of(topic.number)):
        row = change.new.subscription(listed.number)  # It may have changed during a pause.
        if row is not None:
            _add_queue(estimate, topic, change.new_queue(row))


def _add_queue(estimate: Estimate, topic: Topic, queue: QueueVersion) -> None:
    if queue.subject is None:
        return
    values = queue.values()
    estimate.report.warn_of_skipped(strategy_warnings(queue.values_with_sources()))
    estimate.findings.describe_queue_values(namespace_of(topic.name), {}, values)
    request = stricter.queue_request({}, values)
    request.counts_deadlines = True
    request.drops_dead_letters = queue.settings.keeps_dead_letters  # They begin to move now.
    stricter.set_ttl(request, None, queue.settings.rules, estimate.change.now_ms)
    estimate.questions.ask(topic, queue.row, request)
