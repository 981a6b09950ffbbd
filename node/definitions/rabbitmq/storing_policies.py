"""Stores the policies of a plan, and folds those that the cluster does not take.

To *fold* a policy is to give its values to the matching queues and exchanges of the file, as
settings of their own. Policies are folded if a node is too old, a quota or a right is lacking, or
a pattern cannot be stored.

As in RabbitMQ, a resource gets at most one policy and one operator policy: of each, the first that
matches. A queue's *own policy* is a set of values that is stored with that queue alone.
"""

from __future__ import annotations

from collections import defaultdict
from copy import deepcopy
from dataclasses import dataclass, replace

from node.api.policy_rules import (
    ResourceKind,
    TooManySteps,
    folded_settings,
    matched_kinds,
    queue_kind,
)
from node.base.impact_text import described_loss
from node.base.work.pace import pause_if_due
from node.definitions.plan.planner import Change, Conflict, Item, Planner
from node.definitions.plan.topology import PolicyKind
from node.definitions.rabbitmq.plan import ImportPlan, PlannedExchange, PlannedQueue
from node.definitions.rabbitmq.policies import PlannedPolicy
from node.definitions.rabbitmq.report import ImportItem, ImportReport
from node.protocols.rabbitmq_json.items import PREDECLARED
from node.protocols.rabbitmq_json.policy_json import REMATCH_ADVICE, changes_only_matching
from quorumq import errors
from quorumq.policies import Policies
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import QueueConfig
from quorumq.v1.routing_pb2 import ExchangeConfig

_CANNOT_STORE = (errors.FeatureNotEnabled, errors.QuotaReached, errors.PermissionDenied)


@dataclass(eq=False, repr=False)
class PolicyImporter:
    """Stores policies in their order of precedence. Once one is folded, so are all later ones of
    its namespace, because a stored policy would override the folded values."""

    _policies: Policies
    _plan: ImportPlan
    _report: ImportReport
    _planner: Planner

    def __post_init__(self) -> None:
        # The stored and the folded policies of each namespace, in their order of precedence.
        self._ranked: dict[str, list[PlannedPolicy]] = defaultdict(list)
        self._folded: set[ImportItem] = set()
        self._fold_reasons: dict[str, str] = {}  # Why the policies of a namespace are folded.
        self._kind = PolicyKind(self._policies)

    async def store(self) -> None:
        """Stores or folds each policy. It must run before the `with_folded_*` methods."""
        existing = {}
        if self._plan.policies:
            existing = self._kind.by_key(await self._policies.list_policies())
        for stated in self._plan.policies:
            await pause_if_due()
            current = existing.get(self._kind.key(stated.policy))
            policy = self._planner.limited(self._kind, Item(*stated.item), current, stated.policy)
            planned = stated._replace(policy=policy)
            try:
                change = await self._kind.change(current, planned.policy)
            except Conflict as conflict:
                self._planner.refusals.append((Item(*stated.item), conflict))
                continue
            if change is None:
                self._planner.unchanged["policy"] += 1
            elif not await self._store_or_fold(planned, current, change):
                continue
            self._ranked[planned.policy.namespace].append(planned)
        await self._report_predeclared_exchanges()

    async def _report_predeclared_exchanges(self) -> None:
        """Reports the folded values that are lost, because the import declares no `amq.*`."""
        for vhost, namespace in self._report.namespaces.items():
            for item in (ImportItem("exchange", vhost, name) for name in PREDECLARED):
                if await self._folded_alternate_exchange(item, namespace) is not None:
                    self._report.lacks(
                        item,
                        "Only a stored policy can give a predeclared exchange an alternate one.",
                        "If applications publish to it, move them to an exchange of their own.",
                    )

    async def with_folded_queue(self, planned: PlannedQueue) -> PlannedQueue:
        item, namespace, config, _ = planned
        policy, operator_policy = await self._to_fold(item, namespace, queue_kind(config))
        own = self._plan.own_policies.get(item)
        if own is not None and policy == own and operator_policy is None:
            return planned._replace(policy=_own_settings(config, own.settings))
        if config.stream:
            if policy or operator_policy:
                problem = "Only a stored policy can change the retention of a stream."
                self._report.lacks(item, problem, "Set it with `quorumq topic alter`.")
            return planned
        return planned._replace(policy=folded_settings(config, policy, operator_policy))

    async def with_folded_exchange(self, planned: PlannedExchange) -> PlannedExchange:
        config = ExchangeConfig(
            default_alternate_exchange=await self._folded_alternate_exchange(
                planned.item, planned.namespace
            )
        )
        config.MergeFrom(planned.config)
        return planned._replace(config=config)

    async def _store_or_fold(
        self, planned: PlannedPolicy, current: pb.Policy | None, change: Change
    ) -> bool:
        """Returns False if the policy is left out."""
        item = planned.item
        namespace = planned.policy.namespace
        if planned.pattern_fault:
            reason = f"the pattern of {item.name} {planned.pattern_fault}"
            self._fold_reasons.setdefault(namespace, reason)
        if namespace not in self._fold_reasons:
            try:
                return await self._store(planned, current, change)
            except _CANNOT_STORE as error:
                is_old = isinstance(error, errors.FeatureNotEnabled)
                self._fold_reasons[namespace] = (
                    "a node runs an older version" if is_old else str(error)
                )
        self._folded.add(item)
        self._report.count("policy", "not_imported")
        self._report.note(
            item,
            "It applies only to the queues and exchanges in the file, without timeouts, retry"
            " delays, retention or replicas, because it cannot be stored:"
            f" {self._fold_reasons[namespace]}.",
            "Import again when this has changed.",
        )
        return True

    async def _store(
        self, planned: PlannedPolicy, current: pb.Policy | None, change: Change
    ) -> bool:
        """Returns False if the policy is left out.

        A policy's `matching` is its rule for the types of queues that it applies to. If only that
        differs, the stored policy is kept where a change would have no effect or delete data.
        """
        item = planned.item
        policy = planned.policy
        if current is not None and changes_only_matching(current, policy):
            checked = await self._policies.put_policy(policy, validate_only=True)
            if checked.impact.may_delete_data:
                loss = described_loss(checked.impact, is_conditional=True)
                problem = f"It keeps its rule for queue types, because the change {loss}."
                self._report.note(item, problem, REMATCH_ADVICE)
            is_same = current.matching and matched_kinds(current) == planned.kinds
            if is_same or checked.impact.may_delete_data or checked.policy == current:
                self._planner.unchanged["policy"] += 1
                return True

        request = pb.SetPolicyRequest(policy=policy)

        async def store() -> None:
            stored = (await self._kind.send(request)).policy
            if matched_kinds(stored) != planned.kinds:
                problem = "It also matches types of queues that lack one of its keys."
                self._report.note(item, problem, "Import again when all nodes are upgraded.")

        return await self._planner.carry_out(
            Item(*item), replace(change, run=store, requests=[request])
        )

    async def _folded_alternate_exchange(self, item: ImportItem, namespace: str) -> str | None:
        policy, _ = await self._to_fold(item, namespace, ResourceKind.EXCHANGE)
        if policy is None or not policy.settings.HasField("alternate_exchange"):
            return None
        return policy.settings.alternate_exchange

    async def _to_fold(
        self, item: ImportItem, namespace: str, kind: ResourceKind
    ) -> tuple[pb.Policy | None, pb.Policy | None]:
        """Returns the policy and the operator policy whose values the resource itself must hold."""
        # Both are keyed by `is_operator`. Only the first match of each counts, folded or not.
        folded: dict[bool, pb.Policy] = {}
        seen = set()
        candidates = self._ranked[namespace] if namespace in self._fold_reasons else []
        for planned in candidates:
            await pause_if_due()
            is_operator = planned.policy.is_operator
            if is_operator not in seen and kind in planned.kinds and self._matches(planned, item):
                seen.add(is_operator)
                if planned.item in self._folded:
                    folded[is_operator] = deepcopy(planned.policy)
                    # Older nodes would refuse a queue that has this field.
                    folded[is_operator].settings.ClearField("ack_timeout_ms")
        policy = folded.get(False, self._plan.own_policies.get(item))
        operator_policy = folded.get(True)
        return policy, operator_policy

    def _matches(self, planned: PlannedPolicy, item: ImportItem) -> bool:
        try:
            return planned.matches(item.name)
        except TooManySteps:
            problem = f"The pattern of {planned.item.name} needs too many steps for this name."
            self._report.lacks(item, problem, "Anchor or simplify it, and import again.")
            return False


def _own_settings(declared: QueueConfig, settings: pb.PolicySettings) -> QueueConfig | None:
    """Restores an exported own policy. Unlike a folded one, it can raise a declared limit."""
    values = {field.name: value for field, value in settings.ListFields()}
    names = set(QueueConfig.DESCRIPTOR.fields_by_name) - {"retention_ms"}
    if declared.stream:
        names = {"retention_ms", "length_bytes_max"}
        if settings.retention_bytes:
            values["length_bytes_max"] = settings.retention_bytes
    kept = {name: value for name, value in values.items() if name in names}
    return QueueConfig(**kept) if kept else None
