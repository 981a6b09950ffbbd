"""Stores, deletes and lists policies.

A policy's TTL may apply only to later messages, so the policy keeps a *history* of earlier TTLs.
When its queues pass to other policies, those *successors* inherit the history.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from copy import deepcopy
from dataclasses import dataclass
from functools import partial

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.log.placement.tiering import TieringChecks
from node.messaging.policies.impact_estimate import PlannedChange
from node.messaging.policies.successors import ttl_successors
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import OPERATOR_POLICY_KIND, POLICY_KIND, StoredObject
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.planned import PlannedCatalog
from node.store.metadata.policies.checks import NAMESPACE_POLICIES_MAX, POLICIES_MAX, check_policy
from node.store.metadata.policies.earlier_ttls import (
    changes_reach,
    inherit,
    keeps_history,
    record_earlier_ttls,
)
from node.store.metadata.policies.matching import PolicySet, policies_of, policy_key, stored_policy
from node.store.metadata.policies.scope import clear_scope
from node.store.metadata.topics.delivery_controls import clear_unused_controls
from node.store.metadata.topics.names import escape
from quorumq.v1 import policies_pb2 as pb


@dataclass(eq=False)
class PolicyService:
    """Takes requests whose namespaces are filled in. Its methods raise RequestRefused.

    `spread` returns when all nodes route by this node's version of the catalog.
    """

    router: PartitionRouter
    objects: CatalogObjects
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
        _, successors = await self.planned(request, deadline)
        existed = self._row_of(policy) is not None

        def put(request_id: int) -> PutObject | None:
            self._check_expectation(request)  # Another change may have come in between.
            return self._put(policy, request_id)

        if not request.validate_only:
            await self._pass_on_history(policy, successors, deadline)
            await self.objects.write(put, deadline)
            await self.spread()
        return pb.SetPolicyResponse(policy=policy, existed=existed)

    async def planned(
        self, request: pb.SetPolicyRequest | pb.DeletePolicyRequest, deadline: Deadline
    ) -> tuple[PlannedChange, list[pb.Policy]]:
        """Checks a request, and returns its change and the successors."""
        deletes = isinstance(request, pb.DeletePolicyRequest)
        policy = request.policy if isinstance(request, pb.SetPolicyRequest) else named_by(request)
        self.prepare(policy)
        if not await self.objects.refresh(deadline) and deletes:
            raise RequestRefused("NO_LEADER", "the controller does not answer")
        former = self._stored(policy)
        if isinstance(request, pb.SetPolicyRequest):
            self._check_expectation(request)
            old = former.settings if former else None
            self.tiering.check_limits(old, policy.settings, "policy.settings")
        namespaces = [] if deletes and former is None else [policy.namespace]
        change = PlannedChange(PlannedCatalog(self._catalog), self.wall_ms(), namespaces)
        return change, await self.plan(change, policy, deadline, deletes=deletes)

    def _check_expectation(self, request: pb.SetPolicyRequest) -> None:
        """Refuses to replace a policy that the caller has not seen, or to bring a deleted one
        back. A request that has taken effect passes again, so that it can be repeated."""
        name = request.policy.name
        stored = self._stored(request.policy)
        if stored is None:
            if request.HasField("expected"):
                raise RequestRefused("OPERATION_CONFLICT", f"policy {name} has been deleted")
            return
        current = _definition(stored)
        if current == _definition(request.policy):
            return
        if request.must_be_new:
            raise RequestRefused("ALREADY_EXISTS", f"there is already a policy {name}")
        if request.HasField("expected") and current != _definition(request.expected):
            raise RequestRefused("OPERATION_CONFLICT", f"policy {name} has changed meanwhile")

    async def delete(
        self, request: pb.DeletePolicyRequest, deadline: Deadline
    ) -> pb.DeletePolicyResponse:
        named = named_by(request)
        _, successors = await self.planned(request, deadline)
        if self._row_of(named) is None:
            return pb.DeletePolicyResponse()
        if not request.validate_only:
            await self._pass_on_history(named, successors, deadline)
            await self.objects.delete(partial(self._row_of, named), deadline)
            await self.spread()
        return pb.DeletePolicyResponse(existed=True)

    def prepare(self, policy: pb.Policy) -> None:
        """Checks the policy of a request, and fills in its defaults."""
        policy.target = policy.target or pb.POLICY_TARGET_ALL
        clear_scope(policy)
        if policy.settings.HasField("protected") and not policy.settings.protected:
            policy.settings.ClearField("protected")
        check_policy(policy)
        if policy.HasField("settings"):
            clear_unused_controls(policy.settings)
        policy.matching = policy.matching or pb.POLICY_MATCHING_NATIVE

    async def plan(
        self, change: PlannedChange, policy: pb.Policy, deadline: Deadline, *, deletes: bool = False
    ) -> list[pb.Policy]:
        """Sets or deletes a prepared policy in a planned catalog, and gives it its history. Returns
        the successors."""
        catalog = change.catalog
        former = catalog.policies.get(policy_key(policy))
        if former is None and not deletes:
            _refuse_if_full(catalog.policies.values(), policy)
        record_earlier_ttls(policy, former, change.now_ms)
        catalog.change_policies([policy], [] if deletes else [policy])
        await asyncio.sleep(0)  # A plan may have many policies.
        if former is None or not changes_reach(former, None if deletes else policy):
            return []
        search_deadline = Deadline(deadline.left_s() / 4)  # The estimate and the change follow.
        found = await ttl_successors(catalog, former, policies_of(catalog), search_deadline)
        successors = deepcopy(found)
        for successor in successors:
            inherit(successor, former, change.now_ms)
        catalog.change_policies((), successors)
        return successors

    async def _pass_on_history(
        self, former: pb.Policy, successors: list[pb.Policy], deadline: Deadline
    ) -> None:
        """Stores the successors before `former` changes, so a failure between expires nothing."""

        def put(successor: pb.Policy, request_id: int) -> PutObject | None:
            # Another request may have changed either policy.
            changed = self._stored(successor)
            ending = self._stored(former)
            if changed is None or ending is None or not keeps_history(changed):
                return None
            inherit(changed, ending, self.wall_ms())
            return self._put(changed, request_id)

        for successor in successors:
            await self.objects.write(partial(put, successor), deadline)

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
        if row is None:
            _refuse_if_full(policies_of(self._catalog).policies, policy)
        kind, name = identity_of(policy)
        return PutObject.over(row, kind, name, value, request_id)


def named_by(request: pb.DeletePolicyRequest) -> pb.Policy:
    return pb.Policy(
        namespace=request.namespace, name=request.name, is_operator=request.is_operator
    )


def _definition(policy: pb.Policy) -> pb.Policy:
    """Returns what a user has defined of a policy."""
    defined = deepcopy(policy)
    clear_scope(defined)
    defined.settings.SetInParent()  # Absent settings equal empty ones.
    defined.matching = defined.matching or pb.POLICY_MATCHING_NATIVE
    return defined


def _refuse_if_full(policies: Collection[pb.Policy], new: pb.Policy) -> None:
    in_namespace = sum(other.namespace == new.namespace for other in policies)
    for holder, count, limit_name, limit in (
        ("the cluster", len(policies), "policies", POLICIES_MAX),
        ("the namespace", in_namespace, "namespace_policies", NAMESPACE_POLICIES_MAX),
    ):
        if count >= limit:
            text = f"{holder} has {limit} policies, the maximum"
            raise RequestRefused("QUOTA", text, limit=(limit_name, limit))


def identity_of(policy: pb.Policy) -> tuple[str, str]:
    """Returns the kind and the name of the policy's catalog object."""
    kind = OPERATOR_POLICY_KIND if policy.is_operator else POLICY_KIND
    return kind, f"{policy.namespace}/{escape(policy.name)}"
