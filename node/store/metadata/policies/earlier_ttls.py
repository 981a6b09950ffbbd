"""Keeps the new or lowered TTL of a RabbitMQ policy from the messages that were stored before it.

RabbitMQ fixes a message's expiry when it arrives. Here a leader may compute it much later, so each
such policy records until when it had which longer TTL, and the append time selects among them.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from node.store.metadata.policies.matching import PolicySet, Subject
from node.store.metadata.topics.subscription_settings import TtlPeriod
from quorumq.v1 import policies_pb2 as pb

_PERIODS_MAX = 16


def record_earlier_ttls(policy: pb.Policy, former: pb.Policy | None, now_ms: int) -> None:
    """Fills in `earlier_ttls` of a policy that replaces `former`."""
    if policy.matching != pb.POLICY_MATCHING_RABBITMQ or _ttl_ms(policy.settings) == inf:
        return
    periods = policy.earlier_ttls
    if former is None:
        periods.add(until_ms=now_ms, was_absent=True)
        return
    periods.extend(former.earlier_ttls)
    if _ttl_ms(policy.settings) < _ttl_ms(former.settings):
        periods.add(until_ms=now_ms, message_ttl_ms=_finite(_ttl_ms(former.settings)))
    if len(periods) > _PERIODS_MAX:  # The two oldest become one, with the longer TTL.
        periods[0].until_ms = periods[1].until_ms
        del periods[0 if _ttl_ms(periods[0]) < _ttl_ms(periods[1]) else 1]


def ttl_periods(
    policies: PolicySet, subject: Subject, *, own_ms: int | None, present_ms: int
) -> tuple[TtlPeriod, ...]:
    """Returns the TTLs of a queue's older messages, oldest first. None is below the present one."""
    if not any(one.earlier_ttls for one in policies.matching(subject) if one):
        return ()
    ranked = [policies.all_matching(subject, is_operator=one) for one in (False, True)]
    ends = {period.until_ms for some in ranked for one in some for period in one.earlier_ttls}
    periods = []
    for until_ms in sorted(ends):
        by_policies = (_ttl_at_ms(some, until_ms) for some in ranked)
        ttl_ms = min(inf if own_ms is None else own_ms, *by_policies)
        periods.append(TtlPeriod(until_ms, _finite(max(ttl_ms, present_ms))))
    return tuple(periods)


def spares_backlog(before: PolicySet, after: PolicySet, subject: Subject) -> bool:
    """Returns whether a change of policies gives the queue a TTL only for later messages."""
    known = before.ttl_changes_ms
    matched = filter(None, after.matching(subject))
    added = [p.until_ms for one in matched for p in one.earlier_ttls if p.until_ms not in known]
    if not added:
        return False
    for is_operator in (False, True):
        old = before.all_matching(subject, is_operator=is_operator)
        new = after.all_matching(subject, is_operator=is_operator)
        if _ttl_at_ms(new, min(added)) < _ttl_at_ms(old, inf):
            return False
    return True


def _ttl_at_ms(ranked: Iterable[pb.Policy], at_ms: float) -> float:
    """Returns the TTL that the first of these policies to exist at that time had then."""
    for policy in ranked:
        period = next((one for one in policy.earlier_ttls if at_ms <= one.until_ms), None)
        if period is None:
            return _ttl_ms(policy.settings)
        if not period.was_absent:
            return _ttl_ms(period)
    return inf


def _ttl_ms(holder: pb.PolicySettings | pb.EarlierTtl) -> float:
    return holder.message_ttl_ms if holder.HasField("message_ttl_ms") else inf


def _finite(ttl_ms: float) -> int | None:
    return None if ttl_ms == inf else int(ttl_ms)
