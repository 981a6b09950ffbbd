"""Selects the settings that become stricter, and puts them into a request to a partition's leader.

A policy with `length_max` 100 can match a million queues, so asking all their leaders would be too
slow. But only a setting that becomes stricter can remove stored messages:

    queue    current length_max   planned length_max          request for its leaders
    orders   1,000                100                         length_max = 100
    logs     50                   50 (the lower limit wins)   empty, and not sent

If `orders` holds 250 messages, its leaders answer that 150 would be deleted.
"""

from __future__ import annotations

from math import inf
from typing import Any

from node.messaging.policies import losses
from node.messaging.policies.backlog import FILTERS, TTL
from node.store.metadata.policies.precedence import RETENTION_FIELDS, Settings
from node.store.metadata.topics.subscription_settings import QueueRules, QueueSettings
from node.store.metadata.topics.topic_settings import TopicSettings
from node.v1.policies_pb2 import PartitionImpactRequest
from quorumq.v1 import policies_pb2 as pb

Values = dict[str, Any]  # settings by their names in PolicySettings
LOOK_AHEAD_MS = 3_600_000


def plain_values(settings: Settings) -> Values:
    """Returns the settings without the record of where each came from."""
    return {name: one.value for name, one in settings.items()}


def retention_request(old: Values, new: Values) -> PartitionImpactRequest:
    """Returns a request with a topic's retention limits that become stricter. 0 means no limit."""
    old_limits = {name: value for name, value in old.items() if value}
    new_limits = {name: value for name, value in new.items() if value}
    limits = lowered(old_limits, new_limits, RETENTION_FIELDS)
    return PartitionImpactRequest(limits=pb.PolicySettings(**limits))


def queue_request(old: Values, new: Values) -> PartitionImpactRequest:
    """Returns a request with a queue's limits that become stricter."""
    return PartitionImpactRequest(limits=pb.PolicySettings(**queue_limits(old, new)))


def has_less_room(old: Values, new: Values) -> bool:
    """Returns whether a queue gets a lower length limit, even one that only refuses messages, or
    begins to drop messages at the limit that it has."""
    is_lowered = bool(lowered(old, new, losses.LENGTHS))
    drops_more = not queue_limits(old, new).keys().isdisjoint(losses.LENGTHS)
    return is_lowered or drops_more


def queue_limits(old: Values, new: Values) -> Values:
    """Returns those of a queue's limits that become stricter, and can remove messages."""
    limits = lowered(old, new, (TTL, "idle_expiry_ms"))
    if not _rejects_when_full(new):
        # A length limit that used to refuse messages has dropped none, so it counts as new.
        old_lengths = {} if _rejects_when_full(old) else old
        limits |= lowered(old_lengths, new, losses.LENGTHS)
    return limits


def _rejects_when_full(values: Values) -> bool:
    """Returns whether a full queue with these settings refuses messages, and so drops none."""
    return QueueRules(overflow=values.get("overflow", 0), length_max=0).rejects_overflow


def lowered(old: Values, new: Values, names: tuple[str, ...]) -> Values:
    """Returns those of the named limits that are added or lowered."""
    return {name: new[name] for name in names if new.get(name, inf) < old.get(name, inf)}


def set_ttl(
    request: PartitionImpactRequest,
    old_rules: QueueRules | None,
    new_rules: QueueRules | None,
    now_ms: int,
) -> None:
    """Gives the request the new TTLs, but only if a message stored by now can get a shorter one."""
    old = old_rules or QueueRules()
    new = new_rules or QueueRules()
    request.limits.ClearField(TTL)
    ends_ms = [period.until_ms for period in (*old.earlier_ttls, *new.earlier_ttls)]
    ttls_ms = ((old.ttl_ms_of(at_ms), new.ttl_ms_of(at_ms)) for at_ms in (*ends_ms, now_ms))
    if any(will_be is not None and (was is None or will_be < was) for was, will_be in ttls_ms):
        request.limits.message_ttl_ms = new.message_ttl_ms or 0
        for period in new.earlier_ttls:
            request.earlier_ttls.add(until_ms=period.until_ms, message_ttl_ms=period.ttl_ms)


def set_kept_backlog(
    request: PartitionImpactRequest, old: TopicSettings, new: TopicSettings
) -> None:
    """Tells the request whether retention spares the backlogs of queues. If it no longer does,
    even an unchanged or a longer retention time removes more. Both settings include policies."""
    if new.retention_ms and old.retention_keeps_backlog and not new.retention_keeps_backlog:
        request.limits.retention_ms = new.retention_ms
    if request.limits.retention_ms and (old.retention_keeps_backlog or new.retention_keeps_backlog):
        request.cleanup.retention_keeps_backlog = new.retention_keeps_backlog


def set_cleanup(request: PartitionImpactRequest, old: TopicSettings, new: TopicSettings) -> None:
    """Gives the request those settings of a topic that no policy has, if they remove more."""
    cleanup = request.cleanup
    if new.retention_consumed and not old.retention_consumed:
        cleanup.retention_consumed = True
    compacts_sooner = (
        new.compaction_lag_ms < old.compaction_lag_ms
        or new.tombstone_retention_ms < old.tombstone_retention_ms
    )
    if new.compaction and (compacts_sooner or not old.compaction):
        cleanup.compaction = True
        cleanup.compaction_lag_ms = new.compaction_lag_ms
        cleanup.tombstone_retention_ms = new.tombstone_retention_ms


def set_filters(request: PartitionImpactRequest, old: QueueSettings, new: QueueSettings) -> None:
    """Gives the request those filters of a queue that are new or different."""
    for name in FILTERS:
        text = getattr(new, name)
        if text and text != getattr(old, name):
            setattr(request.filters, name, text)


def look_ahead(request: PartitionImpactRequest, *, with_letters: bool) -> None:
    """Makes a request also count what its time limits delete within the next hour, and
    `with_letters` what they turn into dead letters.

    A TTL of a minute would otherwise be harmless to a backlog that is 50 seconds old.
    """
    limits = request.limits
    if limits.retention_ms:
        limits.retention_ms = max(1, limits.retention_ms - LOOK_AHEAD_MS)  # 0 means no limit.
    if limits.HasField(TTL) and (with_letters or not request.keeps_expired):
        limits.message_ttl_ms = max(0, limits.message_ttl_ms - LOOK_AHEAD_MS)
        for period in request.earlier_ttls:
            if period.HasField("message_ttl_ms"):
                period.message_ttl_ms = max(0, period.message_ttl_ms - LOOK_AHEAD_MS)
