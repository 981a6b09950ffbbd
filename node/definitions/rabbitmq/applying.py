"""Applies an `ImportPlan` to a cluster through the `Planner`, and reports each item's outcome.

The plan holds the contents of a RabbitMQ definitions file. `Planner.converge` compares wanted
objects with existing ones, makes the changes, and records them and any refusals by `Item`. As the
report uses RabbitMQ's names, those items have a virtual host in place of their namespace.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Protocol

from node.api.exchanges import sns_bindings
from node.base.rpc.paging import PAGE_SIZE_MAX
from node.base.work.pace import paced
from node.base.work.steps import slices
from node.definitions.plan.acls import replace_acls
from node.definitions.plan.planner import Accepted, Conflict, Item, Loss, Planner, Schedule
from node.definitions.plan.topology import BindingKind, ExchangeKind, ends_of
from node.definitions.plan.users import User, UserKind, list_users
from node.definitions.preview.ordering import schedule_changes
from node.definitions.rabbitmq.plan import ImportPlan, PlannedBinding
from node.definitions.rabbitmq.queues import DeclaredQueues, Redeclare
from node.definitions.rabbitmq.report import EDIT_ADVICE, ImportItem, ImportReport
from node.definitions.rabbitmq.storing_hosts import HostImporter
from node.definitions.rabbitmq.storing_policies import PolicyImporter
from node.protocols.amqp.vhosts import namespace_of, vhost_of
from node.protocols.rabbitmq_json.items import PREDECLARED
from quorumq import errors
from quorumq.policies import Policies
from quorumq.routing import Routing
from quorumq.security import Security
from quorumq.v1.policies_pb2 import PolicyImpact
from quorumq.v1.queues_pb2 import QueueInfo
from quorumq.v1.routing_pb2 import ExchangeInfo
from quorumq.v1.security_pb2 import AclAction, AclEntry

_ADVICE: dict[type[errors.QuorumqError], str] = {
    errors.AlreadyExists: "Delete it and import again, or keep it as it is.",
    errors.QuotaReached: "Raise the quota or delete what is unused, and import again.",
    errors.PermissionDenied: "Import again as a principal that has this right.",
    errors.InvalidRequest: EDIT_ADVICE,
    errors.NotFound: "Create it and import again.",
    errors.FailedPrecondition: "Import again when this has changed.",
}


class BrokerClient(Protocol):
    """Describes the part of `quorumq.Client` that an import uses."""

    policies: Policies
    routing: Routing
    security: Security


@dataclass(eq=False, repr=False)
class TopologyImporter:
    """Applies a plan through a client, and records the outcome of each item in a report.

    A dry run compares the plan with the cluster in the same way, but leaves out the changes.

    Without `allow_data_loss`, a change that would delete existing data is left out, unless it is
    `confirmed`. A dry run adds its previews to `shown`, and a real run removes no more than these
    have counted. Without `redeclare`, existing queues keep their arguments, as they do in RabbitMQ.
    """

    client: BrokerClient
    plan: ImportPlan
    report: ImportReport
    _: KW_ONLY
    is_dry_run: bool
    allow_data_loss: bool = False
    confirmed: Collection[ImportItem] = ()
    shown: dict[Item, PolicyImpact] = field(default_factory=dict)
    redeclare: Redeclare | None = None

    async def run(self, planner: Planner | None = None) -> None:
        """Raises the QuorumqError that ended the import. It can be repeated from any point."""
        self._planner = planner or Planner(
            is_dry_run=self.is_dry_run,
            may_lose=lambda item: self.allow_data_loss or ImportItem(*item) in self.confirmed,
            accepted=Accepted.ANYTHING if self.allow_data_loss else Accepted.AS_SHOWN,
            shown=self.shown,
        )
        try:
            hosts = HostImporter(self.client.routing, self.plan, self._planner)
            await hosts.store_before_queues()
            if planner is None and self._needs_rehearsal():
                self._planner.follow(await self._rehearse())
            await self._import_topology()
            await hosts.store_after_queues()
            if self.plan.users or self.plan.permissions:
                await self._import_permissions(await self._import_users())
        finally:
            self._fill_report()

    def _needs_rehearsal(self) -> bool:
        """With every loss accepted, only the order matters, and only that of policies."""
        has_policies = bool(self.plan.policies or self.plan.own_policies)
        return not self.allow_data_loss or (has_policies and not self.is_dry_run)

    async def _rehearse(self) -> Schedule:
        """Repeats a dry run, each time without the changes whose losses are not accepted. Leaving
        out one policy can expose its queues to another, so the rest needs a new preview."""
        may_lose = self._planner.may_lose
        trial = replace(self, is_dry_run=True)
        left_out: dict[Item, Loss] = {}
        while True:
            trial.report = ImportReport()
            trial._planner = planner = Planner(is_dry_run=True, may_lose=may_lose)
            planner.follow(Schedule(left_out=left_out))
            await trial._import_topology()
            refused = {item: loss for item, loss in planner.losses if not may_lose(item)}
            if refused.keys() <= left_out.keys():
                self.shown.update(planner.shown | self.shown)  # What the user has seen prevails.
                # A dry run makes no change, and so has none to postpone.
                return replace(
                    Schedule() if self.is_dry_run else planner.schedule, left_out=left_out
                )
            left_out = left_out | refused

    async def _import_topology(self) -> None:
        routing = self.client.routing
        planner = self._planner
        exchanges = await routing.list_exchanges()
        queues = await self._existing_queues()
        policies = PolicyImporter(self.client.policies, self.plan, self.report, planner)
        await policies.store()  # A policy may choose the replicas of a new queue.
        # The values of a policy that could not be stored are folded into the matching resources.
        new_exchanges = []
        new_queues = []
        async for exchange in paced(self.plan.exchanges):
            item, namespace, config = await policies.with_folded_exchange(exchange)
            info = ExchangeInfo(name=item.name, namespace=namespace, config=config)
            new_exchanges.append((Item(*item), info))
        async for queue in paced(self.plan.queues):
            item, namespace, settings, policy = await policies.with_folded_queue(queue)
            wanted = QueueInfo(name=item.name, namespace=namespace, config=settings, policy=policy)
            new_queues.append((Item(*item), wanted))
        exchange_kind = ExchangeKind(routing)
        await planner.converge(exchange_kind, exchange_kind.by_key(exchanges), new_exchanges)
        queue_kind = DeclaredQueues(routing, self.report, self.redeclare)
        await planner.converge(queue_kind, queue_kind.by_key(queues), new_queues)
        await self._import_bindings(self._bindable(exchanges, queues))
        if planner.is_dry_run:
            await schedule_changes(routing, planner)
        else:
            await planner.make_postponed(stops_at_refusal=False)

    def _bindable(
        self, old_exchanges: Iterable[ExchangeInfo], old_queues: Iterable[QueueInfo]
    ) -> set[Item]:
        """Returns what existed or has been imported, except for what conflicts with the file."""
        planner = self._planner
        existing = {Item("exchange", info.namespace, info.name) for info in old_exchanges}
        existing.update(Item("queue", info.namespace, info.name) for info in old_queues)
        imported = self._in_namespaces(item for item, _ in planner.changes if item.namespace)
        conflicts = (item for item, error in planner.refusals if isinstance(error, Conflict))
        return (existing | imported) - self._in_namespaces(conflicts)

    def _in_namespaces(self, items: Iterable[Item]) -> set[Item]:
        """Replaces the virtual host in each item with its namespace."""
        return {Item(kind, namespace_of(vhost), name) for kind, vhost, name in items}

    async def _existing_queues(self) -> list[QueueInfo]:
        """Returns the replicated queues that have a name which occurs in the file."""
        names = {planned.item.name for planned in self.plan.queues}
        names.update(one.binding.queue for one in self.plan.bindings if one.binding.queue)
        queues = []
        for page in slices(sorted(names), PAGE_SIZE_MAX):
            queues += await self.client.routing.list_queues(names=page)
        return [queue for queue in queues if queue.topic]

    async def _import_bindings(self, usable: set[Item]) -> None:
        kind = BindingKind(self.client.routing)
        existing = paced(await self.client.routing.list_bindings())
        existing_by_key = {kind.key(binding): binding async for binding in existing}
        wanted = [
            (Item(*planned.item), planned.binding)
            async for planned in paced(self.plan.bindings)
            if kind.key(planned.binding) in existing_by_key or self._has_ends(planned, usable)
        ]
        await self._planner.converge(kind, existing_by_key, wanted)

    def _has_ends(self, planned: PlannedBinding, usable: set[Item]) -> bool:
        """Returns whether the binding's source and destination exist, and reports it if not."""
        source, destination = ends_of(planned.binding)
        needs_destination = not sns_bindings.is_subscription(planned.binding)
        for end in (source, destination) if needs_destination else (source,):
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

    async def _import_users(self) -> set[Hashable]:
        """Returns the names of all users that exist afterwards."""
        kind = UserKind(self.client.security)
        current = kind.by_key(await list_users(self.client.security))
        users = self.plan.users
        wanted = [(Item(*item), User(item.name, password_hash=hashed)) for item, hashed in users]
        await self._planner.converge(kind, current, wanted)
        imported = (item.name for item, _ in self._planner.changes if item.kind == "user")
        return {*current, *imported}

    async def _import_permissions(self, users: set[Hashable]) -> None:
        security = self.client.security
        planner = self._planner
        entries = defaultdict(list)
        for entry in await security.list_acls():
            entries[entry.principal].append(entry)
        for item, permission in self.plan.permissions.items():
            if item.name not in users:
                self.report.skip(item, "The user was not imported.", "Create it and import again.")
                continue
            grants = (entry for entry in entries[item.name] if not entry.deny)
            if any(grant.cluster or grant.topic == "*/*" for grant in grants):
                problem = "The user keeps its rights on the cluster or on all namespaces."
                self.report.note(item, problem, "`quorumq acl revoke` removes them.")
            current = filter(permission.replaces, entries[item.name])
            await replace_acls(planner, security, current, permission.entries, permission_item)

    def _fill_report(self) -> None:
        report = self.report
        planner = self._planner
        for kind, count in planner.unchanged.items():
            report.count(kind, "unchanged", count)
        left_out = {item for item, _ in planner.losses if not planner.may_lose(item)}
        for item, change in planner.changes:
            if item in left_out:  # A dry run lists it nevertheless.
                continue
            report.count(item.kind, "created" if change.outcome == "created" else "updated")
            if change.outcome == "removed":
                report.note(ImportItem(*item), "This right ends, because the file lacks it.")
        for item, loss in planner.losses:
            report.deletes(ImportItem(*item), loss.text, planner.may_lose(item))
        for item, error in planner.refusals:
            if item.kind == "virtual host":
                report.omits_settings(item.name, str(error))
            elif isinstance(error, Conflict):
                report.skip(ImportItem(*item), str(error), error.advice)
            else:
                advice = next(text for kind, text in _ADVICE.items() if isinstance(error, kind))
                report.skip(ImportItem(*item), f"{error}.", advice)


def permission_item(entry: AclEntry) -> Item:
    namespace, _, pattern = entry.topic.partition("/")
    action = AclAction.Name(entry.action).removeprefix("ACL_ACTION_").lower()
    return Item("permission", vhost_of(namespace), f"{entry.principal} ({action} on {pattern})")
