"""Passes the sections of a file to the planner, in an order that is safe to interrupt.

The planner (plan/planner.py) compares each definition with the cluster's, and makes the
change or, in a dry run, only records it. An `Item` is a definition's kind, namespace and name.
Each section has a *kind* object, which compares, changes and removes its definitions. To *prune* is
to remove what the cluster has and the file lacks.

Rights come first, so that a new queue is never open to a right that the file takes away. Changes
of settings may be postponed until the bindings exist; see node/definitions/preview/ordering.py.
Removals follow only if all else has succeeded, and deny entries go after what they protect.

An *import* makes the changes that it can, instead of stopping at the first refusal, and leaves the
arguments of existing queues as they are.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from node.api.exchanges import sns_bindings
from node.api.provisioning.rules import key_of
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import for_each
from node.base.work.pace import paced
from node.definitions.parse import sections as s
from node.definitions.parse.file import Definitions, names_of, parents_of, topic_item
from node.definitions.plan import kinds
from node.definitions.plan.acls import replace_acls
from node.definitions.plan.declarations import DeclarationKind
from node.definitions.plan.planner import Conflict, Item, Planner
from node.definitions.plan.pruning import Removals
from node.definitions.plan.sns_subscriptions import SnsSubscriptionKind
from node.definitions.plan.state import ClusterState, is_predeclared
from node.definitions.plan.topology import BindingKind, ExchangeKind, ends_of, lifting_conflict
from node.definitions.plan.virtual_hosts import VirtualHostKind, lowers_queue_limit
from node.messaging.routing.arguments import check_match_mode, stored_arguments
from node.messaging.routing.hashing import check_weight
from node.store.metadata.routing.model import PREDECLARED
from quorumq import Client
from quorumq.v1 import routing_pb2
from quorumq.v1.security_pb2 import AclEntry

# A definition is removed before those that it depends on.
_REMOVAL_ORDER = (
    *(s.SCHEDULES, s.MAPPINGS, *s.ROUTES, s.SUBSCRIPTIONS, s.QUEUES, s.TOPICS, s.EXCHANGES),
    *(s.VIRTUAL_HOSTS, s.QUOTAS, s.USERS),
)


@dataclass(eq=False, repr=False)
class FileRun:
    """Compares or applies a file once. The planner collects the results."""

    client: Client
    file: Definitions
    planner: Planner
    prunes: bool
    # The changes that the user has confirmed after a dry run. If they are given, nothing else is
    # pruned, such as a queue that is newer than the confirmation.
    confirmed: Collection[Item] | None = None
    is_import: bool = False
    removals: Removals = field(init=False)

    async def run(self) -> None:
        """Raises the QuorumqError that ended the run."""
        await self._load()
        self._kinds = self._new_kinds()
        self.removals = Removals(self.file, self._state)
        await self.removals.classify()
        self._pruned = self._items_to_prune()
        if self.file.is_complete:
            await self._check()
        for step in self._steps():
            # A real run stops after a failed step. A dry run goes on, to report every problem.
            if not (self.planner.is_dry_run or self.is_import or self.planner.is_complete):
                return
            await step()

    async def _load(self) -> None:
        self._state = ClusterState(self.file.namespaces)
        if not self.file.is_complete:
            await self._state.load_related(self.client, self.file)
            return
        has_access_section = any(section in self.file.sections for section in s.ACCESS)
        await self._state.load(self.client, with_access=has_access_section)
        for section, error in self._state.denied.items():
            if self.file.of(section):  # The file defines something that the caller may not list.
                raise error

    def _new_kinds(self) -> dict[s.Section, Any]:
        client = self.client
        caller = self._state.caller.principal
        resources = kinds.ResourceKind(client)
        declarations = DeclarationKind(client, changes_arguments=not self.is_import)
        return {
            s.TOPICS: resources,
            s.SUBSCRIPTIONS: resources,
            s.QUEUES: resources if self.file.is_complete else declarations,
            s.VIRTUAL_HOSTS: VirtualHostKind(client.admin),
            s.EXCHANGES: ExchangeKind(client.routing),
            s.BINDINGS: BindingKind(client.routing),
            s.SNS_SUBSCRIPTIONS: SnsSubscriptionKind(client.routing),
            s.POLICIES: kinds.NativePolicyKind(client.policies),
            s.SCHEDULES: kinds.ScheduleKind(client),
            s.MAPPINGS: kinds.MappingKind(client),
            s.USERS: kinds.NativeUserKind(client, caller),
            s.QUOTAS: kinds.QuotaKind(client),
        }

    def _items_to_prune(self) -> set[Item]:
        items = set(self.removals.surplus) if self.prunes else set()
        if self.confirmed is not None:
            items.intersection_update(self.confirmed)
        return items

    def _steps(self) -> Iterator[Callable[[], Awaitable[None]]]:
        """Yields the steps of a run in order. Some sections are applied in several parts."""
        users = self.file.of(s.USERS).keys()
        new_users = users - self._state.sections[s.USERS].keys()
        existing_users = users - new_users
        calling_user = existing_users & {Item("user", "", self._state.caller.principal)}
        queues = self.file.of(s.QUEUES)
        # A guest lives in a topic of another name, which another queue may have to create first.
        guest_queues = {item for item, queue in queues.items() if queue.topic != key_of(queue)}
        hosts = self.file.of(s.VIRTUAL_HOSTS)
        old_hosts = self._state.sections[s.VIRTUAL_HOSTS]
        # A lower queue limit is set after the queues have been created.
        lowered_hosts = {
            item for item in hosts if lowers_queue_limit(old_hosts.get(item), hosts[item])
        }
        yield partial(self._converge, s.USERS, new_users)
        yield self._replace_rights
        yield partial(self._converge, s.USERS, existing_users - calling_user)
        yield partial(self._converge, s.VIRTUAL_HOSTS, hosts.keys() - lowered_hosts)
        for section in (s.QUOTAS, s.POLICIES, s.EXCHANGES, s.TOPICS):
            yield partial(self._converge, section)
        yield partial(self._converge, s.QUEUES, queues.keys() - guest_queues)
        yield partial(self._converge, s.QUEUES, guest_queues)
        yield partial(self._converge, s.VIRTUAL_HOSTS, lowered_hosts)
        yield partial(self._converge, s.SUBSCRIPTIONS)
        yield from self._route_steps()
        yield partial(self._prune, s.POLICIES)  # The schedule postpones these too.
        yield partial(self.planner.make_postponed, stops_at_refusal=not self.is_import)
        for section in (s.SCHEDULES, s.MAPPINGS):
            yield partial(self._converge, section)
        for section in _REMOVAL_ORDER:
            yield partial(self._prune, section)
        yield self._prune_denies
        # This comes last, because a new password ends the caller's connection.
        yield partial(self._converge, s.USERS, calling_user)

    def _route_steps(self) -> Iterator[Callable[[], Awaitable[None]]]:
        """Dead letters need their route before another one brings messages to a new queue."""
        targets = self.removals.targets
        of_dead_letters = {
            item
            for section in s.ROUTES
            for item, route in self.file.of(section).items()
            if targets and ends_of(route)[0] in targets
        }
        for section in s.ROUTES:
            yield partial(self._converge, section, of_dead_letters)
        for section in s.ROUTES:
            yield partial(self._converge, section, self.file.of(section).keys() - of_dead_letters)

    async def _converge(self, section: s.Section, only: Collection[Item] | None = None) -> None:
        """Creates or updates the file's definitions in a section, or `only` some of them."""
        kind = self._kinds[section]
        values = self.file.of(section)
        items = [item for item in values if only is None or item in only]
        if section is s.POLICIES:  # A policy of low priority must not apply in the meantime.
            items.sort(key=lambda item: (-values[item].priority, values[item].name))
        items = await self._without_orphans(section, items)
        if not items:
            return
        existing = paced(self._state.sections[section].values())
        current = {kind.key(value): value async for value in existing}
        name_of = self.file.name_of
        wanted = [(name_of(item, values[item]), values[item]) async for item in paced(items)]
        await self.planner.converge(kind, current, wanted)

    async def _without_orphans(self, section: s.Section, items: list[Item]) -> list[Item]:
        """Refuses each new binding or right whose parent is missing, or exists with other settings.
        A complete file has passed `_check` instead."""
        if self.file.is_complete or section not in (*s.ROUTES, s.ACLS):
            return items
        planner = self.planner
        made = {name for name, _ in planner.changes}
        conflicting = {name for name, error in planner.refusals if isinstance(error, Conflict)}

        def is_usable(parent: Item) -> bool:
            name = self.file.name_of(parent)
            existed = is_predeclared(parent) or parent in self._state.sections[s.section_of(parent)]
            return (existed or name in made) and name not in conflicting

        others = []
        async for item in paced(items):
            value = self.file.of(section)[item]
            name = self.file.name_of(item, value)
            missing = [parent for parent in parents_of(section, value) if not is_usable(parent)]
            if missing and planner.selects(name) and item not in self._state.sections[section]:
                refusal = self.file.missing_parent(self.file.name_of(missing[0]))
                planner.refusals.append((name, refusal))
            else:
                others.append(item)
        return others

    async def _replace_rights(self) -> None:
        """Adds the file's ACL entries and removes obsolete grants. Deny entries stay for now."""
        current = self._state.sections[s.ACLS]
        stated = self.file.of(s.ACLS)
        wanted = [stated[item] for item in await self._without_orphans(s.ACLS, list(stated))]
        obsolete = self.removals.replaced | self._pruned
        # `replace_acls` turns `old` into `wanted`, and leaves all other entries alone.
        old = [
            entry
            for item, entry in current.items()
            if item in stated or (item in obsolete and not entry.deny)
        ]
        replace = partial(replace_acls, self.planner, self.client.security, item_of=self._acl_name)
        if not self.is_import:
            await replace(old, wanted)
            return
        # A refusal ends a replacement, but an import goes on with the other users.
        old_by_user = _by_principal(old)
        wanted_by_user = _by_principal(wanted)
        async for user in paced(list(wanted_by_user | old_by_user)):
            await replace(old_by_user[user], wanted_by_user[user])

    def _acl_name(self, entry: AclEntry) -> Item:
        return self.file.name_of(s.acl_item(entry), entry)

    async def _prune_denies(self) -> None:
        entries = self._state.sections[s.ACLS].items()
        old = [entry for item, entry in entries if entry.deny and item in self._pruned]
        await replace_acls(self.planner, self.client.security, old, (), s.acl_item)

    async def _prune(self, section: s.Section) -> None:
        kind = self._kinds[section]
        values = self._state.sections[section]
        items = sorted(values.keys() & self._pruned)
        if section is s.POLICIES:  # This reverses the order of `_converge`.
            items.reverse()
            items.sort(key=lambda item: values[item].priority)
        # A queue that owns its topic takes it along only if no other queue is left there, so the
        # owners are removed last.
        topic_owners: set[Item] = set()
        if section is s.QUEUES:
            topic_owners = {item for item in items if values[item].HasField("storage")}

        async def remove(item: Item) -> None:
            await self.planner.attempt(item, kind.removal(values[item]))

        await for_each((item for item in items if item not in topic_owners), remove, kind.at_once)
        await for_each(sorted(topic_owners), remove, kind.at_once)

    async def _check(self) -> None:
        """Refuses the definitions that conflict with others, or that refer to missing ones."""
        state = self._state
        if self._pruned and state.is_mirrored:
            problem = "Nothing is pruned while a mirror may copy definitions to these namespaces."
            conflict = Conflict(problem, "Prune at its source, or after the promotion.")
            self.planner.refusals.append((min(self._pruned), conflict))
        for item, policy in state.sections[s.POLICIES].items():
            if item in self._pruned and policy.settings.protected:
                self.planner.refusals.append((item, lifting_conflict()))
        # Every definition under each of its names. The file's replace the cluster's.
        definitions = {
            name: value
            for sections in (state.sections, self.file.sections)
            for section, values in sections.items()
            async for item, value in paced(values.items())
            for name in names_of(section, item, value)
        }
        for section, values in self.file.sections.items():
            async for item, value in paced(values.items()):
                if not self.planner.selects(item):
                    continue
                try:
                    self._check_item(section, value, definitions)
                except (Conflict, RequestRefused) as error:
                    self.planner.refusals.append((item, error))

    def _check_item(self, section: s.Section, value: Any, definitions: dict[Item, Any]) -> None:
        for parent in parents_of(section, value):
            cannot_be_listed = s.section_of(parent) in self._state.denied
            if not (parent in definitions or is_predeclared(parent) or cannot_be_listed):
                raise self.file.missing_parent(parent)
        if section is s.QUEUES and s.resource_item(value) not in self._state.sections[s.QUEUES]:
            topic = topic_item(value.topic)
            if topic in self.file.lines or topic in self._state.sections[s.TOPICS]:
                kinds.refuse_own_storage(value)
        elif section is s.BINDINGS:
            _check_binding(value, definitions)
        elif section is s.SNS_SUBSCRIPTIONS:
            source = definitions.get(ends_of(value)[0])
            sns_bindings.check_topic(value, source.config if source else None)


def _by_principal(entries: Iterable[AclEntry]) -> defaultdict[str, list[AclEntry]]:
    grouped = defaultdict(list)
    for entry in entries:
        grouped[entry.principal].append(entry)
    return grouped


def _check_binding(binding: Any, definitions: dict[Item, Any]) -> None:
    """Raises RequestRefused if the binding does not suit the type of its source exchange."""
    source = definitions.get(Item("exchange", binding.namespace, binding.source))
    exchange_type = source.config.type if source else PREDECLARED[binding.source]
    if exchange_type == routing_pb2.EXCHANGE_TYPE_HEADERS:
        check_match_mode(stored_arguments(binding.arguments))
    elif exchange_type == routing_pb2.EXCHANGE_TYPE_CONSISTENT_HASH:
        check_weight(binding.routing_key)
