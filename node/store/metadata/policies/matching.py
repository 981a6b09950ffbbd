"""Finds the policy and the operator policy that match a resource."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from typing import NamedTuple

from google.protobuf.message import DecodeError

from node.store.metadata.objects.model import OPERATOR_POLICY_KIND, POLICY_KIND
from node.store.metadata.policies.patterns import NamePattern, compile_pattern
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import QueueInfo

# A scan of all resources pauses after this many, since each may be matched against every policy.
MATCHED_PER_TURN = 64
_REMEMBERED_MAX = 100_000


class ResourceKind(Enum):
    """Lists, for each kind of resource, the targets that cover it besides ALL."""

    CLASSIC_QUEUE = pb.POLICY_TARGET_QUEUES, pb.POLICY_TARGET_CLASSIC_QUEUES
    QUORUM_QUEUE = pb.POLICY_TARGET_QUEUES, pb.POLICY_TARGET_QUORUM_QUEUES
    TOPIC = (pb.POLICY_TARGET_TOPICS,)
    EXCHANGE = (pb.POLICY_TARGET_EXCHANGES,)


class Subject(NamedTuple):
    """Describes a resource as policies see it. The name is the one that clients use."""

    namespace: str
    name: str
    kind: ResourceKind


class Matched(NamedTuple):
    """Holds the policies of one resource. They are shared, and must not be modified."""

    policy: pb.Policy | None = None
    operator: pb.Policy | None = None

    def name_in(self, info: QueueInfo | pb.GetEffectiveSettingsResponse) -> None:
        info.policy_name = self.policy.name if self.policy else ""
        info.operator_policy_name = self.operator.name if self.operator else ""


UNMATCHED = Matched()


class PolicySet:
    """Holds the policies of one version of the catalog, or those that a change would leave."""

    def __init__(self, policies: Iterable[pb.Policy]) -> None:
        self.policies = sorted(policies, key=lambda one: (-one.priority, one.name))
        self._ranked: dict[tuple[str, bool], list[tuple[pb.Policy, NamePattern]]] = {}
        self._matched: dict[Subject, Matched] = {}
        self._fields = {
            field.name for one in self.policies for field, _ in one.settings.ListFields()
        }
        for policy in self.policies:
            with suppress(ValueError):  # Only a restore can store an unchecked pattern.
                entry = policy, compile_pattern(policy.pattern)
                self._ranked.setdefault((policy.namespace, policy.is_operator), []).append(entry)

    def __bool__(self) -> bool:
        return bool(self.policies)

    def sets(self, *fields: str) -> bool:
        """Returns whether any policy has one of these fields of PolicySettings."""
        return not self._fields.isdisjoint(fields)

    def matching(self, subject: Subject | None) -> Matched:
        """Takes None for a resource of the broker's own, to which no policy applies."""
        if subject is None or not self.policies:
            return UNMATCHED
        if (matched := self._matched.get(subject)) is None:
            if len(self._matched) >= _REMEMBERED_MAX:
                self._matched.clear()
            matched = Matched(self._first(subject, False), self._first(subject, True))
            self._matched[subject] = matched
        return matched

    def _first(self, subject: Subject, is_operator: bool) -> pb.Policy | None:
        targets = pb.POLICY_TARGET_ALL, *subject.kind.value
        for policy, pattern in self._ranked.get((subject.namespace, is_operator), ()):
            if policy.target in targets and pattern.occurs_in(subject.name):
                return policy
        return None


def policies_of(catalog: TopicTables) -> PolicySet:
    """Returns the same instance until a policy changes."""
    if not isinstance(known := catalog.policy_set, PolicySet):
        rows = (*catalog.objects_of(POLICY_KIND), *catalog.objects_of(OPERATOR_POLICY_KIND))
        found = (stored_policy(row.kind, row.name, row.value) for row in rows)
        known = catalog.policy_set = PolicySet(filter(None, found))
    return known


def stored_policy(kind: str, key: str, value: bytes) -> pb.Policy | None:
    """Decodes a catalog object. Returns None unless it is a policy."""
    if kind not in (POLICY_KIND, OPERATOR_POLICY_KIND):
        return None
    try:
        policy = pb.Policy.FromString(value)
    except DecodeError:  # Only a restore can store an unchecked value.
        return None
    policy.namespace, policy.is_operator = namespace_of(key), kind == OPERATOR_POLICY_KIND
    return policy
