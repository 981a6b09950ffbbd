"""Passes an import to the planner."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Protocol

from node.api.policy_rules import lowers_limits, refuse_other_config
from node.api.queues.arguments import before_stored_declarations, with_recorded
from node.base.rpc.errors import RequestRefused
from node.base.rpc.paging import PAGE_SIZE_MAX
from node.base.work.runners import PacedItems
from node.base.work.steps import slices
from node.protocols.amqp.arguments import declared_arguments
from node.protocols.amqp.vhosts import namespace_of, vhost_of
from node.protocols.definitions.acl_order import replace_acls
from node.protocols.definitions.planner import (
    Change,
    Conflict,
    Item,
    Kind,
    Loss,
    Planner,
    fixed_setting,
)
from node.protocols.definitions.topology import BindingKind, ExchangeKind, ends_of
from node.protocols.definitions.users import User, UserKind, list_users
from node.protocols.rabbitmq_import.definitions import PREDECLARED
from node.protocols.rabbitmq_import.plan import (
    ImportPlan,
    PlannedBinding,
)
from node.protocols.rabbitmq_import.report import (
    EDIT_ADVICE,
    ImportItem,
    ImportReport,
)
from node.protocols.rabbitmq_import.storing_policies import PolicyImporter
from quorumq import errors
from quorumq.policies import Policies
from quorumq.routing import Routing
from quorumq.security import Security
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig, QueueInfo
from quorumq.v1.routing_pb2 import ExchangeInfo
from quorumq.v1.security_pb2 import AclAction, AclEntry

_ITEMS_PER_TURN = 100  # A node imports definitions too, and must keep serving.
_ADVICE: dict[type[errors.QuorumqError], str] = {
    errors.AlreadyExists: "Delete it and import again, or keep it as it is.",
    errors.QuotaReached: "Raise the quota or delete what is unused, and import again.",
    errors.PermissionDenied: "Import again as a principal that has this right.",
    errors.InvalidRequest: EDIT_ADVICE,
    errors.NotFound: "Create it and import again.",
    errors.FailedPrecondition: "Import again when this has changed.",
}
# Returns the change that gives an existing queue these arguments, if there is one.
Redeclare = Callable[[QueueInfo], Awaitable[Change | None]]


class BrokerClient(Protocol):
    """Describes the part of `quorumq.Client` that an import uses."""

    policies: Policies
    routing: Routing
    security: Security


@dataclass(eq=False, repr=False)
class TopologyImporter:
    """Applies a plan through a client, and records the outcome of each item in a report.

    A dry run compares the plan with the cluster in the same way, but leaves out the changes.

    Without `allow_data_loss`, a policy that would delete existing data is left out. Without
    `redeclare`, existing queues keep their arguments, as they do in RabbitMQ.
    """

    client: BrokerClient
    plan: ImportPlan
    report: ImportReport
    _: KW_ONLY
    is_dry_run: bool
    allow_data_loss: bool = False
    redeclare: Redeclare | None = None

    async def run(self, planner: Planner | None = None) -> None:
        """Raises the QuorumqError that ended the import. It can be repeated from any point."""
        self._planner = planner or Planner(
            is_dry_run=self.is_dry_run, may_lose=lambda _item: self.allow_data_loss
        )
        try:
            await self._topology()
            if self.plan.users or self.plan.permissions:
                await self._permissions(await self._users())
        finally:
            self._fill_report()

    async def _topology(self) -> None:
        routing = self.client.routing
        planner = self._planner
        exchanges = await routing.list_exchanges()
        queues = await self._existing_queues()
        policies = PolicyImporter(self.client.policies, self.plan, self.report, planner)
        await policies.store()  # A policy may choose the replicas of a new queue.
        new_exchanges = []
        new_queues = []
        async for exchange in PacedItems(self.plan.exchanges, _ITEMS_PER_TURN):
            item, namespace, config = await policies.with_folded_exchange(exchange)
            info = ExchangeInfo(name=item.name, namespace=namespace, config=config)
            new_exchanges.append((Item(*item), info))
        async for queue in PacedItems(self.plan.queues, _ITEMS_PER_TURN):
            item, namespace, settings, policy = await policies.with_folded_queue(queue)
            wanted = QueueInfo(name=item.name, namespace=namespace, config=settings, policy=policy)
            new_queues.append((Item(*item), wanted))
        exchange_kind = ExchangeKind(routing)
        await planner.converge(exchange_kind, exchange_kind.by_key(exchanges), new_exchanges)
        queue_kind = _DeclaredQueues(routing, self.report, self.redeclare)
        await planner.converge(queue_kind, queue_kind.by_key(queues), new_queues)
        usable = {Item("exchange", one.namespace, one.name) for one in exchanges}
        usable.update(Item("queue", one.namespace, one.name) for one in queues)
        usable |= self._in_namespaces(item for item, _ in planner.changes)
        conflicts = (item for item, error in planner.refusals if isinstance(error, Conflict))
        await self._bindings(usable - self._in_namespaces(conflicts))

    def _in_namespaces(self, items: Iterable[Item]) -> set[Item]:
        """The items of an import name a virtual host."""
        return {Item(kind, namespace_of(vhost), name) for kind, vhost, name in items}

    async def _existing_queues(self) -> list[QueueInfo]:
        """Returns the replicated queues that have a name which occurs in the file."""
        names = {planned.item.name for planned in self.plan.queues}
        names.update(one.binding.queue for one in self.plan.bindings if one.binding.queue)
        found = []
        for some in slices(sorted(names), PAGE_SIZE_MAX):
            found += await self.client.routing.list_queues(names=some)
        return [one for one in found if one.topic]

    async def _bindings(self, usable: set[Item]) -> None:
        kind = BindingKind(self.client.routing)
        existing = PacedItems(await self.client.routing.list_bindings(), _ITEMS_PER_TURN)
        known = {kind.key(binding): binding async for binding in existing}
        wanted = [
            (Item(*planned.item), planned.binding)
            async for planned in PacedItems(self.plan.bindings, _ITEMS_PER_TURN)
            if kind.key(planned.binding) in known or self._has_ends(planned, usable)
        ]
        await self._planner.converge(kind, known, wanted)

    def _has_ends(self, planned: PlannedBinding, usable: set[Item]) -> bool:
        for end in ends_of(planned.binding):
            kind, _, name = end
            if end in usable or (kind == "exchange" and name in PREDECLARED):
                continue
            if ImportItem(kind, planned.item.vhost, name) in self.plan.defined:
                problem = f"The {kind} at one of its ends was not imported."
                advice = f"Once that {kind} exists, import again."
            else:
                problem = f"The {kind} {name} is neither in the file nor in the cluster."
                advice = "Create it and import again."
                if kind == "exchange":
                    advice += " rabbitmqctl omits internal exchanges; the management UI does not."
            self.report.skip(planned.item, problem, advice)
            return False
        return True

    async def _users(self) -> set[Hashable]:
        """Returns the names of all that exist afterwards."""
        kind = UserKind(self.client.security)
        current = kind.by_key(await list_users(self.client.security))
        users = self.plan.users
        wanted = [(Item(*item), User(item.name, password_hash=hashed)) for item, hashed in users]
        await self._planner.converge(kind, current, wanted)
        for item, _ in users:
            if item.name in kind.ignored_hashes:
                problem = "The password is not imported, because a node runs an older version."
                self.report.note(item, problem, "Upgrade all nodes and import again.")
        return {*current, *(item.name for item, _ in self._planner.changes if item.kind == "user")}

    async def _permissions(self, users: set[Hashable]) -> None:
        security = self.client.security
        planner = self._planner
        entries = defaultdict(list)
        for entry in await security.list_acls():
            entries[entry.principal].append(entry)
        for item, permission in self.plan.permissions.items():
            if item.name not in users:
                self.report.skip(item, "The user was not imported.", "Create it and import again.")
                continue
            if any(one.cluster or one.topic == "*/*" for one in entries[item.name] if not one.deny):
                problem = "The user keeps its rights on the cluster or on all namespaces."
                self.report.note(item, problem, "`quorumq acl revoke` removes them.")
            current = filter(permission.replaces, entries[item.name])
            await replace_acls(planner, security, current, permission.entries, _permission_item)

    def _fill_report(self) -> None:
        report = self.report
        planner = self._planner
        for kind, count in planner.unchanged.items():
            report.count(kind, "unchanged", count)
        for item, change in planner.changes:
            report.count(item.kind, "created" if change.outcome == "created" else "updated")
            if change.outcome == "removed":
                report.note(ImportItem(*item), "This right ends, because the file lacks it.")
        for item, loss in planner.losses:
            report.deletes(ImportItem(*item), loss.text, planner.may_lose(item))
        for item, error in planner.refusals:
            if isinstance(error, Conflict):
                report.skip(ImportItem(*item), str(error), error.advice)
            else:
                advice = next(text for kind, text in _ADVICE.items() if isinstance(error, kind))
                report.skip(ImportItem(*item), f"{error}.", advice)


def _permission_item(entry: AclEntry) -> Item:
    namespace, _, pattern = entry.topic.partition("/")
    action = AclAction.Name(entry.action).removeprefix("ACL_ACTION_").lower()
    return Item("permission", vhost_of(namespace), f"{entry.principal} ({action} on {pattern})")


@dataclass(eq=False)
class _DeclaredQueues(Kind[QueueInfo]):
    """Declares queues as a client does, which nodes of earlier releases also accept."""

    routing: Routing
    report: ImportReport
    redeclare: Redeclare | None

    def key(self, value: QueueInfo) -> Hashable:
        return value.namespace, value.name

    async def change(self, current: QueueInfo | None, wanted: QueueInfo) -> Change | None:
        declare = partial(self._declare, wanted)
        request = DeclareQueueRequest(
            name=wanted.name,
            namespace=wanted.namespace,
            config=wanted.config,
            policy=wanted.policy if wanted.HasField("policy") else None,
        )
        if current is None:
            return Change("created", declare, requests=[request])
        wanted.config.selector = current.config.selector  # The file has no way to state it.
        try:
            refuse_other_config(wanted.name, asked=wanted.config, current=current.config)
        except RequestRefused as error:
            if self.redeclare is not None and (change := await self.redeclare(wanted)):
                return change
            field = error.error.field_violations[0].field.removeprefix("config.")
            raise fixed_setting(field, current.config, wanted.config) from None
        current.policy.ClearField("priority_max")  # Nor can it state the priorities of JMS.
        if wanted.HasField("policy") and wanted.policy != current.policy:
            return Change(
                "updated", declare, partial(self._risk, current, wanted.policy), requests=[request]
            )
        recorded = with_recorded(current.config, wanted.config, replaces=True)
        is_same = declared_arguments(recorded) == declared_arguments(current.config)
        return None if is_same else Change("updated", declare, requests=[request])

    async def _declare(self, wanted: QueueInfo) -> None:
        declare = partial(
            self.routing.declare_queue,
            wanted.name,
            namespace=wanted.namespace,
            policy=wanted.policy if wanted.HasField("policy") else None,
            prefers_shared=True,
        )
        try:
            stored = (await declare(config=wanted.config)).queue.config
        except errors.FeatureNotEnabled:  # The node belongs to an earlier release.
            older = before_stored_declarations(wanted.config)
            older.ClearField("dead_letter_strategy")
            stored = (await declare(config=older)).queue.config
        if declared_arguments(stored) != declared_arguments(wanted.config):
            item = ImportItem("queue", vhost_of(wanted.namespace), wanted.name)
            advice = "If a node runs an older version, upgrade it and import again."
            self.report.note(item, "Its arguments do not read back as given.", advice)

    async def _risk(self, current: QueueInfo, policy: QueueConfig) -> Loss | None:
        """Only stored policies have an estimate, so any lower limit counts as a risk."""
        if not lowers_limits(current.policy, policy):
            return None
        queue = await self.routing.get_queue(current.name, namespace=current.namespace)
        if not (held := queue.ready_messages + queue.delayed_messages):
            return None
        return Loss(f"gets lower limits, which may delete some of its {held:,} messages")
