"""Stores, deletes and lists policies.

A change that may delete data is refused unless its request allows that. impact.py makes the
estimate.

A policy's TTL may apply only to later messages, so the policy keeps a *history* of earlier TTLs.
When its queues pass to other policies, those *successors* inherit the history.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from cluster import features
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.log.placement.tiering import TieringChecks
from node.messaging.policies.advice import policy_warnings
from node.messaging.policies.impact import ImpactEstimator, refuse_data_loss
from node.messaging.policies.successors import ttl_successors
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import OPERATOR_POLICY_KIND, POLICY_KIND, StoredObject
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.policies.checks import NAMESPACE_POLICIES_MAX, POLICIES_MAX, check_policy
from node.store.metadata.policies.earlier_ttls import (
    changes_reach,
    inherit,
    keeps_history,
    record_earlier_ttls,
)
from node.store.metadata.policies.matching import PolicySet, policies_of, stored_policy
from node.store.metadata.policies.scope import clear_scope
from node.store.metadata.topics.names import escape
from quorumq.v1 import policies_pb2 as pb


@dataclass(eq=False)
class PolicyService:
    """Takes requests whose namespaces are filled in. Its methods raise RequestRefused.

    `spread` returns when all nodes route by this node's version of the catalog.
    """

    router: PartitionRouter
    objects: CatalogObjects
    estimator: ImpactEstimator
    spread: Callable[[], Awaitable[object]]
    tiering: TieringChecks
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._catalog = self.router.catalog

    async def current(self, deadline: Deadline) -> PolicySet:
        await self.objects.refresh(deadline)
        return policies_of(self._catalog)

    async def set(self, request: pb.SetPolicyRequest, deadline: Deadline) -> pb.SetPolicyResponse:
        policy = request.policy
        policy.target = policy.target or pb.POLICY_TARGET_ALL
        clear_scope(policy)
        check_policy(policy)
        await self.router.ensure_cluster_version(features.POLICIES)
        await self.objects.refresh(deadline)
        policy.matching = await self._storable_matching(policy)
        former = self._stored(policy)
        record_earlier_ttls(policy, former, self.wall_ms())
        old = former.settings if former else None
        await self.tiering.check_limits(old, policy.settings, "policy.settings")
        self._refuse_if_full(policy)
        successors = await self._successors(former, policy, deadline)
        response = pb.SetPolicyResponse(
            policy=policy,
            existed=self._row_of(policy) is not None,
            impact=await self._checked_impact(request, policy, [policy, *successors], deadline),
        )
        if not request.validate_only:
            await self._pass_on_history(policy, successors, deadline)
            await self.objects.write(partial(self._put, policy), deadline)
            await self.spread()
        return response

    async def delete(
        self, request: pb.DeletePolicyRequest, deadline: Deadline
    ) -> pb.DeletePolicyResponse:
        named = pb.Policy(
            namespace=request.namespace, name=request.name, is_operator=request.is_operator
        )
        check_policy(named)
        if not await self.objects.refresh(deadline):
            raise RequestRefused("NO_LEADER", "the controller does not answer")
        if self._row_of(named) is None:
            return pb.DeletePolicyResponse()
        successors = await self._successors(self._stored(named), None, deadline)
        impact = await self._checked_impact(request, named, successors, deadline)
        if not request.validate_only:
            await self._pass_on_history(named, successors, deadline)
            await self.objects.delete(partial(self._row_of, named), deadline)
            await self.spread()
        return pb.DeletePolicyResponse(existed=True, impact=impact)

    async def _storable_matching(self, policy: pb.Policy) -> pb.PolicyMatching:
        """Returns the matching rule to store. It is UNSPECIFIED while older nodes know no other."""
        try:
            await self.router.ensure_cluster_version(features.POLICY_QUEUE_TYPES)
        except RequestRefused as error:
            if error.reason != "FEATURE_NOT_ENABLED":
                raise
            return pb.POLICY_MATCHING_UNSPECIFIED
        return policy.matching or pb.POLICY_MATCHING_NATIVE

    async def _checked_impact(
        self,
        request: pb.SetPolicyRequest | pb.DeletePolicyRequest,
        replaced: pb.Policy,
        added: list[pb.Policy],
        deadline: Deadline,
    ) -> pb.PolicyImpact | None:
        """Estimates the effect of replacing one policy with `added`, and refuses a loss of data.
        With `validate_only` it refuses nothing. Otherwise `allow_data_loss` skips the estimate."""
        if request.allow_data_loss and not request.validate_only:
            return None
        before = policies_of(self._catalog)
        after = _changed(before, replaced, added)
        # Half of the time is left for the change itself.
        impact = await self.estimator.estimate(
            replaced.namespace, before, after, Deadline(deadline.left_s() / 2)
        )
        if not request.validate_only:
            refuse_data_loss(impact, "this change")
        if isinstance(request, pb.SetPolicyRequest):
            impact.warnings.extend(policy_warnings(replaced, self._catalog.active_machine_count()))
        return impact

    async def _successors(
        self, former: pb.Policy | None, policy: pb.Policy | None, deadline: Deadline
    ) -> list[pb.Policy]:
        """Returns the TTL policies that inherit the queues of `former`, with their new history."""
        if former is None or not changes_reach(former, policy):
            return []
        after = _changed(policies_of(self._catalog), former, [policy] if policy else [])
        search_deadline = Deadline(deadline.left_s() / 4)  # The estimate and the change follow.
        candidates = await ttl_successors(self._catalog, former, after, search_deadline)
        updated = (self._with_inherited_history(candidate, former) for candidate in candidates)
        return [successor for successor in updated if successor is not None]

    async def _pass_on_history(
        self, former: pb.Policy, successors: list[pb.Policy], deadline: Deadline
    ) -> None:
        """Stores the successors before `former` changes, so a failure between expires nothing."""

        def put(successor: pb.Policy, request_id: int) -> PutObject | None:
            changed = self._with_inherited_history(successor, former)
            return None if changed is None else self._put(changed, request_id)

        for successor in successors:
            await self.objects.write(partial(put, successor), deadline)

    def _with_inherited_history(self, successor: pb.Policy, former: pb.Policy) -> pb.Policy | None:
        """Returns the successor with the history of `former`, or None if it needs none. It reads
        both policies again, since another request may have changed them."""
        changed = self._stored(successor)
        ending = self._stored(former)
        if changed is None or ending is None or not keeps_history(changed):
            return None
        inherit(changed, ending, self.wall_ms())
        return changed

    def _stored(self, policy: pb.Policy) -> pb.Policy | None:
        row = self._row_of(policy)
        return stored_policy(row.kind, row.name, row.value) if row else None

    def _row_of(self, policy: pb.Policy) -> StoredObject | None:
        return self._catalog.object_by_name(*identity_of(policy))

    def _put(self, policy: pb.Policy, request_id: int) -> PutObject | None:
        """Returns the command that stores the policy, or None if it is unchanged. A policy that a
        mirror has copied is written anyway, which marks it as defined in this cluster too."""
        row = self._row_of(policy)
        value = policy.SerializeToString(deterministic=True)
        if row is not None and row.value == value and not self._catalog.mirrors_of(row):
            return None
        self._refuse_if_full(policy)
        kind, name = identity_of(policy)
        return PutObject.over(row, kind, name, value, request_id)

    def _refuse_if_full(self, policy: pb.Policy) -> None:
        policies = policies_of(self._catalog).policies
        in_namespace = sum(other.namespace == policy.namespace for other in policies)
        for holder, count, limit_name, limit in (
            ("the cluster", len(policies), "policies", POLICIES_MAX),
            ("the namespace", in_namespace, "namespace_policies", NAMESPACE_POLICIES_MAX),
        ):
            if count >= limit and self._row_of(policy) is None:
                text = f"{holder} has {limit} policies, the maximum"
                raise RequestRefused("QUOTA", text, limit=(limit_name, limit))


def _changed(before: PolicySet, removed: pb.Policy, added: list[pb.Policy]) -> PolicySet:
    replaced = {identity_of(one) for one in (removed, *added)}
    kept = (one for one in before.policies if identity_of(one) not in replaced)
    return PolicySet([*kept, *added], before)


def identity_of(policy: pb.Policy) -> tuple[str, str]:
    """Returns the kind and the name of the policy's catalog object."""
    kind = OPERATOR_POLICY_KIND if policy.is_operator else POLICY_KIND
    return kind, f"{policy.namespace}/{escape(policy.name)}"
