"""Passes the sections of a file to the planner, in an order that is safe to interrupt.

The planner (node/protocols/definitions/) compares each definition with the cluster's, and makes the
change or, in a dry run, only records it. An `Item` is a definition's kind, namespace and name.

Rights come first, so that a new queue is never open to a right that the file takes away. Policies
precede queues, whose replicas they can choose. Removals follow only if all else has succeeded, and
deny entries are removed after what they protect.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from node.api.provisioning.rules import key_of
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import for_each
from node.cli.definitions import kinds
from node.cli.definitions import sections as s
from node.cli.definitions.file import Definitions, names_of, parents_of, topic_item
from node.cli.definitions.pruning import Removals
from node.cli.definitions.state import ClusterState, is_predeclared
from node.messaging.routing.arguments import check_match_mode, stored_arguments
from node.messaging.routing.hashing import check_weight
from node.protocols.definitions.acl_order import replace_acls
from node.protocols.definitions.planner import Conflict, Item, Planner
from node.protocols.definitions.topology import BindingKind, ExchangeKind
from node.protocols.definitions.virtual_hosts import VirtualHostKind, lowers_queue_limit
from node.store.metadata.routing.model import PREDECLARED
from quorumq import Client
from quorumq.v1 import routing_pb2

_REMOVAL_ORDER = (
    *(s.SCHEDULES, s.MAPPINGS, s.BINDINGS, s.SUBSCRIPTIONS, s.QUEUES, s.TOPICS, s.EXCHANGES),
    *(s.POLICIES, s.VIRTUAL_HOSTS, s.QUOTAS, s.USERS),
)


@dataclass(eq=False, repr=False)
class FileRun:
    """Compares or applies a file once. The planner collects the results."""

    client: Client
    file: Definitions
    planner: Planner
    prunes: bool
    # If it is given, nothing else is pruned, such as a queue that is newer than the confirmation.
    confirmed: Collection[Item] | None = None
    removals: Removals = field(init=False)

    async def run(self) -> None:
        """Raises the QuorumqError that ended the run."""
        client = self.client
        self._state = state = ClusterState(self.file.namespaces)
        await state.load(client, with_access=any(one in self.file.sections for one in s.ACCESS))
        self._kinds: dict[s.Section, Any] = {
            **dict.fromkeys(s.RESOURCES, kinds.ResourceKind(client)),
            s.VIRTUAL_HOSTS: VirtualHostKind(client.admin),
            s.EXCHANGES: ExchangeKind(client.routing),
            s.BINDINGS: BindingKind(client.routing),
            s.POLICIES: kinds.NativePolicyKind(client.policies),
            s.SCHEDULES: kinds.ScheduleKind(client),
            s.MAPPINGS: kinds.MappingKind(client),
            s.USERS: kinds.NativeUserKind(client, state.caller.principal),
            s.QUOTAS: kinds.QuotaKind(client),
        }
        for section, error in state.denied.items():
            if self.file.of(section):
                raise error
        self.removals = Removals(self.file, state)
        self._pruned = set(self.removals.surplus) if self.prunes else set()
        if self.confirmed is not None:
            self._pruned.intersection_update(self.confirmed)
        self._check()
        for step in self._steps():
            if not self.planner.is_dry_run and not self.planner.is_complete:
                return
            await step()

    def _steps(self) -> Iterator[Callable[[], Awaitable[None]]]:
        """Yields the steps of a run in order. Some sections are applied in several parts."""
        users = self.file.of(s.USERS).keys()
        new_users = users - self._state.sections[s.USERS].keys()
        caller = (users - new_users) & {Item("user", "", self._state.caller.principal)}
        queues = self.file.of(s.QUEUES)
        # A guest lives in a topic of another name, which another queue may have to create first.
        guests = {item for item, queue in queues.items() if queue.topic != key_of(queue)}
        hosts = self.file.of(s.VIRTUAL_HOSTS)
        old_hosts = self._state.sections[s.VIRTUAL_HOSTS]
        # A lower queue limit is set after the queues have been created.
        lowered = {item for item in hosts if lowers_queue_limit(old_hosts.get(item), hosts[item])}
        yield partial(self._converge, s.USERS, new_users)
        yield self._replace_rights
        yield partial(self._converge, s.USERS, users - new_users - caller)
        yield partial(self._converge, s.VIRTUAL_HOSTS, hosts.keys() - lowered)
        for section in (s.QUOTAS, s.POLICIES, s.EXCHANGES, s.TOPICS):
            yield partial(self._converge, section)
        yield partial(self._converge, s.QUEUES, queues.keys() - guests)
        yield partial(self._converge, s.QUEUES, guests)
        yield partial(self._converge, s.VIRTUAL_HOSTS, lowered)
        for section in (s.SUBSCRIPTIONS, s.BINDINGS, s.SCHEDULES, s.MAPPINGS):
            yield partial(self._converge, section)
        for section in _REMOVAL_ORDER:
            yield partial(self._prune, section)
        yield self._prune_denies
        yield partial(self._converge, s.USERS, caller)  # A new password ends this connection.

    async def _converge(self, section: s.Section, only: Collection[Item] | None = None) -> None:
        """Creates or updates the file's definitions in a section, or `only` some of them."""
        kind = self._kinds[section]
        values = self.file.of(section)
        items = [item for item in values if only is None or item in only]
        if section is s.POLICIES:  # A policy of low priority must not apply in the meantime.
            items.sort(key=lambda item: (-values[item].priority, values[item].name))
        wanted = [(item, values[item]) for item in items]
        current = kind.by_key(self._state.sections[section].values())
        await self.planner.converge(kind, current, wanted)

    async def _replace_rights(self) -> None:
        current = self._state.sections[s.ACLS]
        wanted = self.file.of(s.ACLS)
        ending = self.removals.replaced | self._pruned
        old = [
            entry
            for item, entry in current.items()
            if item in wanted or (item in ending and not entry.deny)
        ]
        await replace_acls(self.planner, self.client.security, old, wanted.values(), s.acl_item)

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
        # A queue takes its topic with it only if no other queue is left there.
        owners = {one for one in items if section is s.QUEUES and values[one].HasField("storage")}

        async def remove(item: Item) -> None:
            await self.planner.attempt(item, kind.removal(values[item]))

        await for_each((one for one in items if one not in owners), remove, kind.at_once)
        await for_each(sorted(owners), remove, kind.at_once)

    def _check(self) -> None:
        """Refuses the definitions that conflict with others, or that refer to missing ones."""
        state = self._state
        if self._pruned and state.is_mirrored:
            problem = "Nothing is pruned while a mirror may copy definitions to these namespaces."
            conflict = Conflict(problem, "Prune at its source, or after the promotion.")
            self.planner.refusals.append((min(self._pruned), conflict))
        known = {
            name: value
            for sections in (state.sections, self.file.sections)
            for section, values in sections.items()
            for item, value in values.items()
            for name in names_of(section, item, value)
        }
        for section, values in self.file.sections.items():
            for item, value in values.items():
                try:
                    self._check_item(section, value, known)
                except (Conflict, RequestRefused) as error:
                    self.planner.refusals.append((item, error))

    def _check_item(self, section: s.Section, value: Any, known: dict[Item, Any]) -> None:
        for parent in parents_of(section, value):
            is_unknown = s.section_of(parent) in self._state.denied
            if not (parent in known or is_predeclared(parent) or is_unknown):
                missing = f"The {parent.kind} {parent.name}"
                raise Conflict(f"{missing} is neither in the file nor in the cluster.")
        if section is s.QUEUES and s.resource_item(value) not in self._state.sections[s.QUEUES]:
            topic = topic_item(value.topic)
            if topic in self.file.lines or topic in self._state.sections[s.TOPICS]:
                kinds.refuse_own_storage(value)
        elif section is s.BINDINGS:
            source = known.get(Item("exchange", value.namespace, value.source))
            kind = source.config.type if source else PREDECLARED[value.source]
            if kind == routing_pb2.EXCHANGE_TYPE_HEADERS:
                check_match_mode(stored_arguments(value.arguments))
            elif kind == routing_pb2.EXCHANGE_TYPE_CONSISTENT_HASH:
                check_weight(value.routing_key)
