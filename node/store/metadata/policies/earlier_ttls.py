"""Prevents a new or lowered policy TTL from expiring the messages that a queue already holds.

RabbitMQ fixes a message's expiry when it arrives, but here a leader may compute it much later. A
policy with RabbitMQ's semantics therefore stores `earlier_ttls`: the earlier versions of itself,
and of the policies whose queues it has taken over. Undoing these changes, newest first, yields the
TTL that applied at any append time. Within this module, `inf` stands for no TTL.

For example, a policy that is created at time 100 with a TTL of 60, which is lowered to 10 at time
200, gives its queues the history {100: inf, 200: 60, inf: 10}.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from node.store.metadata.policies.matching import Matched, PolicySet, Subject, matched_kinds
from node.store.metadata.policies.patterns import compile_pattern
from node.store.metadata.topics.subscription_settings import TtlPeriod
from quorumq.v1 import policies_pb2 as pb

_VERSIONS_MAX = 32

# TTLs by the time until which each applied. The present one has an infinite time.
_History = dict[float, float]


class _Candidate(NamedTuple):
    """A policy that matched a queue at some time. The smallest is the one that applied."""

    negated_priority: int
    name: str
    ttl_ms: float


def keeps_history(policy: pb.Policy) -> bool:
    return policy.matching == pb.POLICY_MATCHING_RABBITMQ and _ttl_ms(policy.settings) < inf


def changes_reach(former: pb.Policy, policy: pb.Policy | None) -> bool:
    """Returns whether replacing `former` by `policy`, or by None, can give queues another
    policy."""
    if policy is None or matched_kinds(policy) != matched_kinds(former):
        return True
    return policy.pattern != former.pattern or policy.priority != former.priority


def record_earlier_ttls(policy: pb.Policy, former: pb.Policy | None, now_ms: int) -> None:
    """Fills in `earlier_ttls` of a policy that replaces `former`."""
    if not keeps_history(policy):
        return
    if former is None:
        policy.earlier_ttls.add(until_ms=now_ms, name=policy.name)  # It matched nothing until now.
    elif changes_reach(former, policy) or _ttl_ms(policy.settings) < _ttl_ms(former.settings):
        inherit(policy, former, now_ms)
    else:
        policy.earlier_ttls.extend(former.earlier_ttls)


def inherit(policy: pb.Policy, former: pb.Policy, now_ms: int) -> None:
    """Adds `former`, which ends now, and its earlier versions to the history of `policy`."""
    ended = pb.EarlierTtl(
        until_ms=now_ms,
        name=former.name,
        pattern=former.pattern,
        priority=former.priority,
        resource_kinds=[kind.name for kind in matched_kinds(former)],
        message_ttl_ms=_finite(_ttl_ms(former.settings)),
    )
    versions = _oldest_first([*policy.earlier_ttls, *former.earlier_ttls, ended])
    if forgotten := versions[:-_VERSIONS_MAX]:
        # A version without a name stands for all forgotten ones, and gives their messages no TTL.
        versions = [pb.EarlierTtl(until_ms=forgotten[-1].until_ms), *versions[-_VERSIONS_MAX:]]
    policy.ClearField("earlier_ttls")
    policy.earlier_ttls.extend(versions)


def ttl_periods(
    policies: PolicySet, subject: Subject, *, own_ms: int | None, present_ms: int
) -> tuple[TtlPeriod, ...]:
    """Returns the TTLs of a queue's older messages, oldest first.

    Each is limited by the queue's own TTL `own_ms`, and is at least its current TTL `present_ms`.
    """
    if not any(policy.earlier_ttls for policy in policies.matching(subject) if policy):
        return ()
    histories = _histories(policies, subject)
    periods = []
    period_ends_ms = {end for history in histories for end in history} - {inf}
    for until_ms in sorted(period_ends_ms):
        ttl_ms = min(inf if own_ms is None else own_ms, _ttl_at_ms(histories, until_ms))
        periods.append(TtlPeriod(int(until_ms), _finite(max(ttl_ms, present_ms))))
    return tuple(periods)


def keeps_expiries(matched: Matched) -> bool:
    """Returns whether the messages of an exclusive queue keep their expiry under new policies."""
    with_ttl = [policy for policy in matched if policy and _ttl_ms(policy.settings) < inf]
    return bool(with_ttl) and all(policy.earlier_ttls for policy in with_ttl)


def _histories(policies: PolicySet, subject: Subject) -> list[_History]:
    """Returns the history of a queue's policies, and that of its operator policies."""
    return [
        _history(policies.all_matching(subject, is_operator=is_operator), subject)
        for is_operator in (False, True)
    ]


def _history(ranked: list[pb.Policy], subject: Subject) -> _History:
    """Returns a queue's TTL over time, given the policies that match it now, by precedence."""
    if not ranked:
        return {inf: inf}  # no TTL at any time
    history = {inf: _ttl_ms(ranked[0].settings)}
    if not ranked[0].earlier_ttls:
        return history
    # Going back in time, each earlier version replaces the candidate with its name.
    candidates = {
        policy.name: _Candidate(-policy.priority, policy.name, _ttl_ms(policy.settings))
        for policy in ranked
    }
    versions = _oldest_first(version for policy in ranked for version in policy.earlier_ttls)
    for version in reversed(versions):
        if not version.name:  # It stands for the forgotten versions.
            history[version.until_ms] = inf
            break
        candidates.pop(version.name, None)
        if _matches(version, subject):
            candidates[version.name] = _Candidate(-version.priority, version.name, _ttl_ms(version))
        history[version.until_ms] = min(candidates.values()).ttl_ms if candidates else inf
    return history


def _matches(version: pb.EarlierTtl, subject: Subject) -> bool:
    if subject.kind.name not in version.resource_kinds:
        return False
    try:
        return compile_pattern(version.pattern).occurs_in(subject.name)
    except ValueError:  # Only a restore can store an unchecked pattern.
        return False


def _oldest_first(versions: Iterable[pb.EarlierTtl]) -> list[pb.EarlierTtl]:
    distinct: dict[tuple[int, str], pb.EarlierTtl] = {}
    for version in versions:
        distinct.setdefault((version.until_ms, version.name), version)
    return [distinct[key] for key in sorted(distinct)]


def _ttl_at_ms(histories: list[_History], at_ms: float) -> float:
    """Returns the lowest TTL that the histories have for an append time."""
    lowest_ms = inf
    for history in histories:
        period_end_ms = min(end for end in history if end >= at_ms)
        lowest_ms = min(lowest_ms, history[period_end_ms])
    return lowest_ms


def _ttl_ms(holder: pb.PolicySettings | pb.EarlierTtl) -> float:
    return holder.message_ttl_ms if holder.HasField("message_ttl_ms") else inf


def _finite(ttl_ms: float) -> int | None:
    return None if ttl_ms == inf else int(ttl_ms)
