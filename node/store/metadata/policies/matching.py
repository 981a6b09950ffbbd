"""Finds the policy and the operator policy that match a resource.

Of each of the two kinds, the matching policy with the highest priority applies. Every change of a
policy yields a new PolicySet, whose *generation* is one higher. A cached result names the
generation that found it, so a later set tests only the policies that could change it.

Protection is independent of that order, so that a new policy cannot lift it by its priority.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from google.protobuf.message import DecodeError

from node.store.metadata.objects.model import (
    OPERATOR_POLICY_KIND,
    POLICY_KIND,
    POLICY_KINDS,
    StoredObject,
)
from node.store.metadata.policies.patterns import NamePattern, compile_pattern
from node.store.metadata.policies.queue_types import ResourceKind as ResourceKind
from node.store.metadata.policies.queue_types import skipped_kinds, untyped_keys
from node.store.metadata.policies.scope import Provenance, reaches
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import DEAD_LETTER_STRATEGY_AT_LEAST_ONCE, QueueInfo

# A scan of all resources pauses after this many, since each may be matched against every policy.
MATCHED_PER_TURN = 64
_REMEMBERED_MAX = 100_000
_ALL_TARGETS = pb.POLICY_TARGET_ALL, pb.POLICY_TARGET_UNSPECIFIED


class Subject(NamedTuple):
    """Describes a resource as policies see it. The name is the one that clients use."""

    namespace: str
    name: str
    kind: ResourceKind
    provenance: Provenance = Provenance()


class Matched(NamedTuple):
    """Holds the policies of one resource. They are shared, and must not be modified."""

    policy: pb.Policy | None = None
    operator: pb.Policy | None = None

    def name_in(self, info: QueueInfo | pb.GetEffectiveSettingsResponse) -> None:
        info.policy_name = self.policy.name if self.policy else ""
        info.operator_policy_name = self.operator.name if self.operator else ""


UNMATCHED = Matched()
_Result = tuple[int, Matched]  # with the generation of the set that found it
_NEVER_MATCHED = (-1, UNMATCHED)  # Every rule is newer than generation -1.


class _Rule(NamedTuple):
    """Holds what decides whether a policy applies. Rules sort by precedence."""

    rank: tuple[int, str]
    kinds: tuple[ResourceKind, ...]  # those that it matches
    pattern: NamePattern
    policy: pb.Policy
    since: int  # the generation from which all sets have had it

    def matches(self, subject: Subject) -> bool:
        is_named = subject.kind in self.kinds and self.pattern.occurs_in(subject.name)
        # A policy that a mirror has copied does not reach this cluster's own resources.
        return is_named and reaches(self.policy, subject.provenance)


class PolicySet:
    """Holds the policies of one version of the catalog, or those that a change would leave.

    It continues from the results of an `earlier` set. Matching all names against all patterns
    again would take seconds after each change.
    """

    def __init__(self, policies: Iterable[pb.Policy], earlier: PolicySet | None = None) -> None:
        self.policies = sorted(policies, key=_rank)
        earlier = earlier if self.policies else None
        self._generation: int = earlier._generation + 1 if earlier else 0
        self._matched: dict[Subject, _Result] = earlier._matched.copy() if earlier else {}
        # The generation in which each rule appeared, by its `_rule_key`.
        self._since: dict[tuple[object, ...], int] = {}
        # The rules in order of precedence, by namespace and `is_operator`.
        self._ranked: dict[tuple[str, bool], list[_Rule]] = {}
        # A cache of the rules in `_ranked` that are newer than the generation in the key.
        self._newer_rules: dict[tuple[str, bool, int], list[_Rule]] = {}
        self._fields = {
            field.name for policy in self.policies for field, _ in policy.settings.ListFields()
        }
        earlier_since = earlier._since if earlier else {}
        self._protecting: dict[str, list[_Rule]] = {}  # by namespace
        for policy in self.policies:
            if policy.settings.protected:
                self._add_protection(policy)
            if not only_protects(policy):
                self._add_rule(policy, earlier_since)
        self.protects = bool(self._protecting)

    def _add_protection(self, policy: pb.Policy) -> None:
        """It also protects the types of queues that its other settings make it skip."""
        kinds = tuple(kind for kind in ResourceKind if kind.is_covered_by(policy.target))
        with suppress(ValueError):  # Only a restore can store an unchecked pattern.
            pattern = compile_pattern(policy.pattern)
            rule = _Rule(_rank(policy), kinds, pattern, policy, self._generation)
            self._protecting.setdefault(policy.namespace, []).append(rule)

    def _add_rule(self, policy: pb.Policy, earlier_since: dict[tuple[object, ...], int]) -> None:
        kinds = matched_kinds(policy)
        key = _rule_key(policy, kinds)
        since = earlier_since.get(key, self._generation)
        self._since[key] = since
        with suppress(ValueError):  # Only a restore can store an unchecked pattern.
            pattern = compile_pattern(policy.pattern)
            rule = _Rule(_rank(policy), kinds, pattern, policy, since)
            self._ranked.setdefault((policy.namespace, policy.is_operator), []).append(rule)

    def __bool__(self) -> bool:
        return bool(self.policies)

    def without(self, others: PolicySet) -> PolicySet:
        """Returns the policies that are missing from the other set, or differ there."""
        if others is self:  # Every declaration compares the policies with themselves.
            return PolicySet(())
        by_key = {policy_key(policy): policy for policy in others.policies}
        return PolicySet(one for one in self.policies if by_key.get(policy_key(one)) != one)

    def sets(self, *fields: str) -> bool:
        """Returns whether any policy has one of these fields of PolicySettings."""
        return not self._fields.isdisjoint(fields)

    def matching(self, subject: Subject | None) -> Matched:
        """Returns the policies that apply. `subject` is None for a resource that is exempt from
        all."""
        if subject is None or not self.policies:
            return UNMATCHED
        generation, matched = self._matched.get(subject, _NEVER_MATCHED)
        if generation != self._generation:
            if len(self._matched) >= _REMEMBERED_MAX:
                self._matched.clear()
            matched = Matched(
                self._best_match(subject, generation, matched.policy, is_operator=False),
                self._best_match(subject, generation, matched.operator, is_operator=True),
            )
            self._matched[subject] = self._generation, matched
        return matched

    def protecting(self, subject: Subject | None) -> pb.Policy | None:
        """Returns a policy that protects the resource, whatever its priority."""
        if subject is None:
            return None
        rules = self._protecting.get(subject.namespace, ())
        return next((rule.policy for rule in rules if rule.matches(subject)), None)

    def all_matching(self, subject: Subject, *, is_operator: bool) -> list[pb.Policy]:
        """Returns the matching policies by priority."""
        ranked = self._ranked.get((subject.namespace, is_operator), ())
        return [rule.policy for rule in ranked if rule.matches(subject)]

    def skipping(self, subject: Subject | None) -> list[pb.Policy]:
        """Returns the policies that name a queue, but were written for other types of queues."""
        if subject is None:
            return []
        return [
            rule.policy
            for is_operator in (False, True)
            for rule in self._ranked.get((subject.namespace, is_operator), ())
            if subject.kind not in rule.kinds
            and subject.kind.is_covered_by(rule.policy.target)
            and rule.pattern.occurs_in(subject.name)
        ]

    def _best_match(
        self, subject: Subject, generation: int, former: pb.Policy | None, *, is_operator: bool
    ) -> pb.Policy | None:
        """Returns the matching policy of the highest priority.

        `former` was the result in `generation`. The rules that ranked above it then did not match,
        so only newer ones are tested, followed by all rules from its rank on.
        """
        ranked = self._ranked.get((subject.namespace, is_operator), [])
        key = subject.namespace, is_operator, generation
        if (newer := self._newer_rules.get(key)) is None:
            newer = [rule for rule in ranked if rule.since > generation]
            self._newer_rules[key] = newer
        rules: Iterable[_Rule] = newer
        if former is not None:
            boundary = (_rank(former),)  # sorts just before the rule with this rank
            newer_above = newer[: bisect_left(newer, boundary)]
            from_former_on = ranked[bisect_left(ranked, boundary) :]
            rules = chain(newer_above, from_former_on)
        return next((rule.policy for rule in rules if rule.matches(subject)), None)


def policy_key(policy: pb.Policy) -> tuple[str, bool, str]:
    return policy.namespace, policy.is_operator, policy.name


def only_protects(policy: pb.Policy) -> bool:
    """Such a policy does not take the place of one with a lower priority."""
    return policy.settings == pb.PolicySettings(protected=True) and not policy.ignored_keys_json


def lifts_protection(old: pb.Policy, new: pb.Policy | None) -> bool:
    """Returns whether replacing or deleting a policy may leave something unprotected."""
    if not old.settings.protected:
        return False
    if new is None or not new.settings.protected:
        return True
    return new.pattern != old.pattern or new.target not in (old.target, *_ALL_TARGETS)


def matched_kinds(policy: pb.Policy) -> tuple[ResourceKind, ...]:
    covered = (kind for kind in ResourceKind if kind.is_covered_by(policy.target))
    skipped = skipped_kinds(policy)
    return tuple(kind for kind in covered if kind not in skipped)


def _rule_key(policy: pb.Policy, kinds: tuple[ResourceKind, ...]) -> tuple[object, ...]:
    """Returns all that decides where a policy applies. Other changes do not make its rule new."""
    scope = *policy.mirrors, *policy.promotions_ms
    return policy.namespace, policy.is_operator, _rank(policy), kinds, policy.pattern, scope


def _rank(policy: pb.Policy) -> tuple[int, str]:
    return -policy.priority, policy.name


def policies_of(catalog: TopicTables) -> PolicySet:
    """Returns the catalog's policies. The result is the same object until a policy changes."""
    policies = catalog.policy_set
    if not isinstance(policies, PolicySet) or catalog.is_policy_set_stale:
        rows = (*catalog.objects_of(POLICY_KIND), *catalog.objects_of(OPERATOR_POLICY_KIND))
        decoded = (_with_mirrors(catalog, row) for row in rows)
        earlier = policies if isinstance(policies, PolicySet) else None
        policies = PolicySet(filter(None, decoded), earlier)
        catalog.policy_set = policies
        catalog.is_policy_set_stale = False
    return policies


def _with_mirrors(catalog: TopicTables, row: StoredObject) -> pb.Policy | None:
    policy = stored_policy(row.kind, row.name, row.value)
    if policy is not None:
        policy.mirrors[:] = [mirror.name for mirror in catalog.mirrors_of(row)]
    return policy


def stored_policy(kind: str, key: str, value: bytes) -> pb.Policy | None:
    """Decodes a catalog object. Returns None unless it is a policy."""
    if kind not in POLICY_KINDS:
        return None
    try:
        policy = pb.Policy.FromString(value)
    except DecodeError:  # Only a restore can store an unchecked value.
        return None
    policy.namespace = namespace_of(key)
    policy.is_operator = kind == OPERATOR_POLICY_KIND
    _adopt_strategy(policy)
    return policy


def _adopt_strategy(policy: pb.Policy) -> None:
    """Turns `dead-letter-strategy` into a setting. Earlier releases stored it as an ignored key."""
    keys = untyped_keys(policy)
    if keys.pop("dead-letter-strategy", None) == "at-least-once" and not policy.is_operator:
        policy.settings.dead_letter_strategy = DEAD_LETTER_STRATEGY_AT_LEAST_ONCE
        policy.ignored_keys_json = json.dumps(keys, ensure_ascii=False) if keys else ""
