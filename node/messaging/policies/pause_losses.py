"""Predicts what a queue's limits remove while a new pause lets its backlog age and grow.

Only the messages that are stored now can be counted. If a limit can also remove those that arrive
during the pause, the pause needs consent whatever the count is.
"""

from __future__ import annotations

from dataclasses import dataclass

from node.base.units import shown_bytes, shown_duration
from node.messaging.policies.backlog import TTL
from node.messaging.policies.change import Change, QueueVersion
from node.messaging.policies.questions import Questions
from node.messaging.policies.report import ImpactReport
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.protection import subscription_protection
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import QueueRules, QueueSettings
from node.store.metadata.topics.topic_settings import TopicSettings
from node.v1.policies_pb2 import PartitionImpactRequest

_VERBS = {True: "deletes", False: "dead-letters"}


@dataclass(frozen=True, slots=True)
class _Limit:
    """A setting that acts on a backlog. Its `effect` completes "during the pause, ..."."""

    setting: str
    effect: str
    deletes: bool
    age_ms: int = 0  # 0 if it does not depend on the age of a message


@dataclass(eq=False, repr=False)
class PauseLosses:
    """Adds the consequences of pauses to the report of one change."""

    change: Change
    report: ImpactReport
    questions: Questions

    def add(
        self, topic: Topic, old: QueueVersion, new: QueueVersion, request: PartitionImpactRequest
    ) -> None:
        """Warns if a queue's pause begins or gets longer. It extends the `request` to the queue's
        leaders, so that they count the messages that will be too old when the pause ends."""
        end_ms = new.settings.pause_end_ms
        if end_ms <= max(old.settings.pause_end_ms, self.change.now_ms):
            return
        duration_ms = end_ms - self.change.now_ms
        storage = effective_settings(self.change.new, self.change.new.topic(topic.number) or topic)
        # A counted loss would make a protection refuse the pause, which deletes nothing by itself.
        may_count = not subscription_protection(self.change.old, old.row)
        for limit in (*_queue_limits(new.settings), *_topic_limits(storage, new.row)):
            warning = f"during the pause, {limit.effect}"
            # The leaders count it as a TTL, so the two must do the same to a message.
            is_like_ttl = limit.deletes != new.settings.gives_up_expired
            if may_count and is_like_ttl and limit.age_ms > duration_ms:
                age_ms = limit.age_ms - duration_ms
                if not request.limits.HasField(TTL) or age_ms < request.limits.message_ttl_ms:
                    request.limits.message_ttl_ms = age_ms
                self.report.warn_if_losing(new.row.subscription_id, warning)
                continue
            self.report.warn(warning)
            if limit.deletes:
                self.report.impact.may_delete_data = True
                self.questions.report_line(topic, new.row).settings.append(limit.setting)


def _queue_limits(settings: QueueSettings) -> list[_Limit]:
    rules = settings.rules or QueueRules()
    limits = []
    if (ttl_ms := rules.message_ttl_ms) is not None:
        deletes = not settings.gives_up_expired
        effect = f"the TTL {_VERBS[deletes]} messages after {shown_duration(ttl_ms, is_exact=True)}"
        limits.append(_Limit("message_ttl_ms", effect, deletes, ttl_ms))
    if rules.length_max is not None:
        limits.append(_length_limit(settings, rules, "length_max", f"{rules.length_max:,}"))
    if rules.length_bytes_max is not None:
        size = shown_bytes(rules.length_bytes_max)
        limits.append(_length_limit(settings, rules, "length_bytes_max", size))
    return limits


def _length_limit(settings: QueueSettings, rules: QueueRules, setting: str, size: str) -> _Limit:
    if rules.rejects_overflow:
        return _Limit(setting, f"the length limit refuses messages beyond {size}", deletes=False)
    deletes = not settings.keeps_dead_letters
    effect = f"the length limit {_VERBS[deletes]} the oldest messages beyond {size}"
    return _Limit(setting, effect, deletes)


def _topic_limits(storage: TopicSettings, row: Subscription) -> list[_Limit]:
    limits = []
    is_spared = storage.retention_keeps_backlog and row.kind is SubscriptionKind.QUEUE
    if (age_ms := storage.retention_ms) and not is_spared:
        effect = f"retention deletes messages after {shown_duration(age_ms, is_exact=True)}"
        limits.append(_Limit("retention_ms", effect, deletes=True, age_ms=age_ms))
    if storage.retention_bytes:
        size = shown_bytes(storage.retention_bytes)
        effect = f"retention deletes the oldest messages beyond {size} in a partition"
        limits.append(_Limit("retention_bytes", effect, deletes=True))
    return limits
