"""Folds the policies that a cluster cannot store into the queues and exchanges of an export.

To *fold* a policy is to give its values to the matching queues and exchanges of the file, as
settings of their own. Policies are folded if a node is too old, a quota or a right is lacking, or
a pattern cannot be stored.

As in RabbitMQ, a resource gets at most one policy and one operator policy: of each, the first that
matches. A queue's *own policy* is a set of values that is stored with that queue alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from copy import deepcopy

from node.api.policy_rules import ResourceKind, TooManySteps, folded_settings, queue_kind
from node.base.work.pace import paced, pause_if_due
from node.definitions.parse import sections as s
from node.definitions.parse.findings import Finding
from node.definitions.plan.planner import Item
from node.definitions.rabbitmq.export import Export
from node.definitions.rabbitmq.policies import ExportedPolicy
from node.protocols.rabbitmq_json.items import PREDECLARED
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import QueueConfig


class Folding:
    """Replaces definitions in `export`. `obstacles` has each new or changed policy, with the reason
    why it cannot be stored, or else an empty string."""

    def __init__(self, export: Export, obstacles: Mapping[Item, str]) -> None:
        self._export = export
        self._obstacles = obstacles
        self._findings = export.findings
        self._folded: set[Item] = set()
        # Each is reported once, or a small file could yield millions of findings.
        self._unmatchable: set[Item] = set()
        self._reasons: dict[str, str] = {}  # Why the policies of a virtual host are folded.
        self._ranked: dict[str, list[ExportedPolicy]] = defaultdict(list)  # by virtual host

    async def run(self) -> None:
        self._take_out_policies()
        await self._report_predeclared_exchanges()
        export = self._export
        async for item, stated in paced(list(export.of(s.EXCHANGES).items())):
            if (name := await self._alternate_exchange(export.name_of(item))) is not None:
                exchange = deepcopy(stated)
                exchange.config.default_alternate_exchange = name
                export.add(s.EXCHANGES, exchange)
        async for item, stated in paced(list(export.of(s.QUEUES).items())):
            settings = await self._queue_settings(export.name_of(item), stated.delivery.declared)
            if settings is not None:
                queue = deepcopy(stated)
                queue.delivery.policy.CopyFrom(settings)
                export.add(s.QUEUES, queue)

    def _take_out_policies(self) -> None:
        """Once a policy is folded, so are all later ones of its virtual host that would be stored,
        because a stored policy would override the folded values."""
        for exported in self._export.policies:
            item = exported.item
            vhost = item.namespace
            self._ranked[vhost].append(exported)
            if self._obstacles.get(item):
                self._reasons.setdefault(vhost, self._obstacles[item])
            if vhost not in self._reasons or item not in self._obstacles:
                continue
            self._folded.add(item)
            del self._export.sections[s.POLICIES][s.POLICIES.item(exported.policy)]
            problem = (
                "It applies only to the queues and exchanges in the file, without timeouts, retry"
                " delays, retention or replicas, because it cannot be stored:"
                f" {self._reasons[vhost]}."
            )
            advice = "Import again when this has changed."
            self._findings.append(Finding("note", item, problem, advice, is_skipped=True))

    async def _report_predeclared_exchanges(self) -> None:
        """Reports the folded values that are lost, because the import declares no `amq.*`."""
        for vhost in self._export.vhosts.values():
            for item in (Item("exchange", vhost, name) for name in PREDECLARED):
                if await self._alternate_exchange(item) is not None:
                    self._findings.lacks(
                        item,
                        "Only a stored policy can give a predeclared exchange an alternate one.",
                        "If applications publish to it, move them to an exchange of their own.",
                    )

    async def _queue_settings(self, item: Item, config: QueueConfig) -> QueueConfig | None:
        policy, operator_policy = await self._to_fold(item, queue_kind(config))
        own = self._export.own_policies.get(item)
        if own is not None and policy == own and operator_policy is None:
            return _own_settings(config, own.settings)
        if not config.stream:
            return folded_settings(config, policy, operator_policy)
        if policy or operator_policy:
            problem = "Only a stored policy can change the retention of a stream."
            self._findings.lacks(item, problem, "Set it with `quorumq topic alter`.")
        return None

    async def _alternate_exchange(self, item: Item) -> str | None:
        policy, _ = await self._to_fold(item, ResourceKind.EXCHANGE)
        if policy is None or not policy.settings.HasField("alternate_exchange"):
            return None
        return policy.settings.alternate_exchange

    async def _to_fold(
        self, item: Item, kind: ResourceKind
    ) -> tuple[pb.Policy | None, pb.Policy | None]:
        """Returns the policy and the operator policy whose values the resource itself must hold."""
        # Both are keyed by `is_operator`. Only the first match of each counts, folded or not.
        folded: dict[bool, pb.Policy] = {}
        seen = set()
        vhost = item.namespace
        for exported in self._ranked[vhost] if vhost in self._reasons else ():
            await pause_if_due()
            is_operator = exported.policy.is_operator
            if is_operator not in seen and kind in exported.kinds and self._matches(exported, item):
                seen.add(is_operator)
                if exported.item in self._folded:
                    folded[is_operator] = deepcopy(exported.policy)
                    # Older nodes would refuse a queue that has this field.
                    folded[is_operator].settings.ClearField("ack_timeout_ms")
        policy = folded.get(False, self._export.own_policies.get(item))
        operator_policy = folded.get(True)
        return policy, operator_policy

    def _matches(self, exported: ExportedPolicy, item: Item) -> bool:
        try:
            return exported.matches(item.name)
        except TooManySteps:
            if item not in self._unmatchable:
                self._unmatchable.add(item)
                problem = f"The pattern of {exported.item.name} needs too many steps for this name."
                self._findings.lacks(item, problem, "Anchor or simplify it, and import again.")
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
