"""Reports what the two catalogs of a change show by themselves, without a question to any leader.

That is how many resources change, which settings of a policy do not apply to a resource, and where
dead letters will go.
"""

from __future__ import annotations

from node.messaging.policies import stricter
from node.messaging.policies.change import Change, QueueVersion, TopicVersion
from node.messaging.policies.questions import Questions
from node.messaging.policies.report import ImpactReport
from node.messaging.policies.route_changes import RouteChanges, dead_letter_route
from node.messaging.policies.stricter import Values
from node.store.metadata.policies.exemptions import (
    queue_warnings,
    topic_warnings,
    type_warnings,
)
from node.store.metadata.policies.matching import Matched, Subject
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS
from node.store.metadata.policies.queues import (
    strategy_warnings,
)
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.metadata.topics.topic_settings import (
    TIERING_FIELDS,
    asks_for_tiering,
)
from quorumq.v1 import policies_pb2 as pb


class Findings:
    """Writes the counts, warnings and new routes of one change to a report."""

    def __init__(
        self, change: Change, report: ImpactReport, routes: RouteChanges, questions: Questions
    ) -> None:
        self._change = change
        self._report = report
        self._routes = routes
        self._questions = questions

    def warn_of_skipping_policies(self, subject: Subject | None) -> None:
        """Warns of changed policies that match a resource's name, but not its type."""
        self._report.warn_of_skipped(type_warnings(self._change.changed_policies, subject))

    def describe_topic(self, old: TopicVersion, new: TopicVersion) -> None:
        values = new.values
        warnings = topic_warnings(self._change.new, new.row, new.subject, new.policies)
        self._report.warn_of_skipped(warnings)
        if new.subject and _skips_tiering(new.policies, values):
            self._report.untiered.append(new.subject.name)
        if old.values != values:
            self._report.impact.changed_topics += 1

    def describe_queue(self, topic: Topic, old: QueueVersion, new: QueueVersion) -> None:
        namespace = namespace_of(topic.name)
        old_values = old.values
        new_values = new.values
        self._report.warn_of_skipped(queue_warnings(self._change.new, new.row, new.policies))
        self._report.warn_of_skipped(strategy_warnings(new.values_with_sources))
        if "dead_letter_exchange" in old_values and "dead_letter_exchange" not in new_values:
            self._check_lost_exchange(topic, new)
        new_route = dead_letter_route(new.settings)
        if new_route != dead_letter_route(old.settings):
            self._routes.note_new_route(f"{topic.name} {old.row.name}", namespace, new_route)
        self.describe_queue_values(namespace, old_values, new_values)

    def describe_queue_values(self, namespace: str, old: Values, new: Values) -> None:
        """Counts a queue whose settings differ, and checks where its dead letters will go."""
        if old != new:
            self._report.impact.changed_queues += 1
        if (exchange := new.get("dead_letter_exchange")) is None:
            return
        has_new_route = any(old.get(name) != new.get(name) for name in DEAD_LETTER_FIELDS)
        if has_new_route or stricter.queue_limits(old, new):
            self._routes.check_exchange(namespace, exchange, new.get("dead_letter_routing_key"))

    def _check_lost_exchange(self, topic: Topic, queue: QueueVersion) -> None:
        """Requires a confirmation if a queue loses its dead-letter exchange unexpectedly.

        Policies from earlier releases apply to queues of every type. When such a policy is saved
        again, it can begin to skip the queue, although it still names the exchange.
        """
        if queue.subject is None:
            return
        resource = self._questions.report_line(topic, queue.row)
        old_policy = self._change.old_policies.matching(queue.subject).policy
        if old_policy is None:
            return
        is_from_earlier_release = old_policy.matching == pb.POLICY_MATCHING_UNSPECIFIED
        if not is_from_earlier_release:
            return
        for policy in self._change.changed_policies.skipping(queue.subject):
            if policy.name == old_policy.name and policy.settings.HasField("dead_letter_exchange"):
                self._report.impact.may_delete_data = True
                self._report.warn("queues that the policy skips lose its dead-letter exchange")
                resource.settings.append("dead_letter_exchange")


def _skips_tiering(policies: Matched, values: Values) -> bool:
    """Returns whether a topic's policies ask for tiering, but none of its settings applies."""
    is_wanted = any(asks_for_tiering(policy.settings) for policy in policies if policy)
    return is_wanted and values.keys().isdisjoint(TIERING_FIELDS)
