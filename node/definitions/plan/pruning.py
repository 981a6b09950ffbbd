"""Chooses which of a cluster's definitions are removed when a definitions file is applied.

A file affects only the sections and namespaces that it has. Within them, --prune removes what the
file lacks, unless the caller, a running client or a remaining definition may need it. An `Item` is
a definition's kind, namespace and name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator
from typing import Any

from node.api.exchanges import sns_bindings
from node.api.provisioning.acl_order import includes
from node.base.work.pace import paced, pause_if_due
from node.definitions.parse import sections as s
from node.definitions.parse.file import Definitions, names_of, parents_of, targets_of
from node.definitions.plan.planner import Item
from node.definitions.plan.state import ClusterState, namespace_of_acl
from node.definitions.plan.topology import ends_of
from node.messaging.routing.arguments import stored_arguments
from node.store.metadata.routing.model import PREDECLARED, ExchangeKind
from quorumq.v1.routing_pb2 import Binding
from quorumq.v1.security_pb2 import ACL_ACTION_ADMIN, ACL_ACTION_ALTER, AclEntry

_ALL_MESSAGES = None  # the selection of a binding that matches everything


class Removals:
    """Classifies the definitions that the cluster has and the file lacks.

    `replaced` has the ACL entries that the file's own replace, even without --prune. `surplus` has
    the definitions that --prune removes. `kept` maps each exception to the reason why it stays.
    `targets` has what receives the dead or unroutable messages of the remaining definitions.
    """

    def __init__(self, file: Definitions, state: ClusterState) -> None:
        self._file = file
        self._state = state
        self.kept: dict[Item, str] = {}
        self.targets: set[Item] = set()
        self.surplus: set[Item] = set()
        self.replaced: set[Item] = set()

    async def classify(self) -> None:
        """Fills the four collections."""
        file = self._file
        if not file.is_complete:
            self._replace_permissions()
            return
        self.surplus = {
            item
            for section in file.sections
            async for item, value in paced(self._state.sections[section].items())
            if not file.defines(item) and self._may_prune(section, item, value)
        }
        if s.ACLS in file.sections:
            await self._classify_grants()
        self._keep(Item("user", "", self._state.caller.principal), "it is the caller")
        await self._keep_what_is_needed()

    def _replace_permissions(self) -> None:
        """Deny entries, and grants on the cluster or on all namespaces, always stay."""
        permissions = set(self._file.permissions)
        for item, entry in self._state.sections[s.ACLS].items():
            namespace, _, _ = entry.topic.partition("/")
            if not entry.deny and (entry.principal, namespace) in permissions:
                self.replaced.add(item)

    def _may_prune(self, section: s.Section, item: Item, value: Any) -> bool:
        """Returns whether --prune may remove this definition if the file lacks it."""
        file = self._file
        if section is s.USERS:
            return True  # `_keep_what_is_needed` keeps the users that still have rights.
        if section is s.VIRTUAL_HOSTS:
            return file.covers(value.namespace)
        if section in s.ACCESS:  # an ACL entry or a quota
            namespace = namespace_of_acl(value) if section is s.ACLS else value.namespace
            return file.covers(namespace) or file.defines(Item("user", "", value.principal))
        if section in s.RESOURCES and _is_spared(value):
            return False
        if section is s.EXCHANGES and value.config.auto_delete:
            return False
        if section in s.ROUTES and self._is_spared_queue(item.namespace, value.queue):
            return False
        return file.covers(item.namespace) and item not in self._state.automatic

    def _is_spared_queue(self, namespace: str, name: str) -> bool:
        """Returns whether the file lacks this queue, which stays anyway with its bindings."""
        item = Item("queue", namespace, name)
        queue = self._state.sections[s.QUEUES].get(item)
        return queue is not None and _is_spared(queue) and not self._file.defines(item)

    async def _classify_grants(self) -> None:
        """Sorts the cluster's allow entries that the file lacks into `replaced` and `kept`."""
        grants_by_principal = defaultdict(list)
        for entry in self._file.of(s.ACLS).values():
            if not entry.deny:
                grants_by_principal[entry.principal].append(entry)
        async for item, entry in paced(self._state.sections[s.ACLS].items()):
            if self._file.defines(item) or entry.deny:
                continue
            file_grants = grants_by_principal[entry.principal]
            is_replaced = self._is_replaced(entry, file_grants)
            if self._lets_caller_manage(entry) and (is_replaced or item in self.surplus):
                self.surplus.discard(item)
                self.kept[item] = "the caller needs it"
            elif is_replaced:
                self.surplus.discard(item)
                self.replaced.add(item)
            elif any(includes(entry, grant) for grant in file_grants):
                self.kept[item] = (
                    "the file does not define this principal, so the wider right stays"
                )

    def _is_replaced(self, entry: AclEntry, file_grants: list[AclEntry]) -> bool:
        """Returns whether the file's grants to a principal replace this grant of the cluster.

        A user that the file defines has only the file's rights. Any other principal may also get
        rights from other files, so only those in the same namespaces are replaced.
        """
        if self._file.defines(Item("user", "", entry.principal)):
            return True
        if file_grants and self._file.is_whole_cluster:
            return True
        namespace = namespace_of_acl(entry)
        return bool(namespace) and namespace in map(namespace_of_acl, file_grants)

    def _lets_caller_manage(self, entry: AclEntry) -> bool:
        is_managing = entry.cluster and entry.action in (ACL_ACTION_ADMIN, ACL_ACTION_ALTER)
        return is_managing and entry in self._state.caller.acls

    async def _keep_what_is_needed(self) -> None:
        """Keeps what each remaining definition depends on or sends messages to, transitively."""
        state = self._state
        definitions: dict[Item, tuple[s.Section, Any]] = {}
        items_by_name: dict[Item, Item] = {}  # A queue, for example, also goes by its topic's name.
        for section, values in state.sections.items():
            async for item, value in paced(values.items()):
                definitions[item] = section, value
                items_by_name |= dict.fromkeys(names_of(section, item, value), item)
        for section, values in self._file.sections.items():
            definitions |= {item: (section, value) for item, value in values.items()}
        pending = sorted(definitions.keys() - self.surplus - self.replaced)
        routes = _Routes(definitions, self._file)
        await routes.index(self.surplus)
        while pending:
            await pause_if_due()
            item = pending.pop()
            section, value = definitions[item]
            if not self._file.defines(item) and self._ends_with_parent(section, item):
                continue
            names = list(parents_of(section, value))
            targets = list(targets_of(section, item, value))
            for target in targets:  # The list grows.
                if target not in self.targets:
                    self.targets.add(target)
                    for binding, destination in routes.needed_from(target):
                        names.append(binding)
                        targets.append(destination)
            for name in (*names, *targets):
                needed = items_by_name.get(name, name)
                if self._keep(needed, f"the {item.kind} '{item.name}' needs it"):
                    pending.append(needed)

    def _ends_with_parent(self, section: s.Section, item: Item) -> bool:
        """Returns whether a definition is deleted with its parent, instead of keeping it alive."""
        if section is s.SUBSCRIPTIONS:  # An automatic one is, for example, a group's position.
            return item in self._state.automatic
        if section in s.ROUTES:  # An automatic one keeps its exchange for a running client.
            return item not in self._state.automatic and section not in self._file.sections
        return section is s.QUOTAS

    def _keep(self, item: Item, reason: str) -> bool:
        """Takes an item out of `surplus`, and returns whether it was there."""
        if item not in self.surplus:
            return False
        self.surplus.remove(item)
        self.kept[item] = reason
        return True


class _Routes:
    """Finds the bindings without which an exchange may drop the messages that it receives."""

    def __init__(self, definitions: dict[Item, tuple[s.Section, Any]], file: Definitions) -> None:
        self._definitions = definitions
        self._file = file
        self._by_source: dict[Item, dict[Item, Binding]] = defaultdict(dict)
        self._obsolete_keys: set[str] = set()

    async def index(self, surplus: set[Item]) -> None:
        remaining_keys: set[str] = set()
        pruned_keys: set[str] = set()
        async for item, (section, value) in paced(self._definitions.items()):
            if section in s.ROUTES:
                source, _ = ends_of(value)
                self._by_source[source][item] = value
            elif item in surplus:
                pruned_keys.update(_routing_keys(section, value))
            if item not in surplus and (section not in s.ROUTES or self._file.defines(item)):
                remaining_keys.update(_routing_keys(section, value))
        self._obsolete_keys = pruned_keys - remaining_keys

    def needed_from(self, exchange: Item) -> Iterator[tuple[Item, Item]]:
        """Yields the bindings with their destinations. It omits those that one of the file's
        replaces, and those whose key only a pruned definition has used."""
        bindings = self._by_source.get(exchange, {})
        if not bindings:
            return
        _, info = self._definitions.get(exchange, (None, None))
        kind = info.config.type if info else PREDECLARED.get(exchange.name)
        listed = {
            _selection(kind, one) for item, one in bindings.items() if self._file.defines(item)
        }
        for item, binding in bindings.items():
            selection = _selection(kind, binding)
            is_replaced = selection in listed or _ALL_MESSAGES in listed
            is_obsolete = bool(listed) and selection in self._obsolete_keys
            if self._file.defines(item) or not (is_replaced or is_obsolete):
                yield item, ends_of(binding)[1]


def _selection(kind: int | None, binding: Binding) -> Hashable:
    """Returns a value that is equal for bindings that take the same messages from an exchange."""
    if kind == ExchangeKind.HEADERS or sns_bindings.has_filter(binding):
        return stored_arguments(binding.arguments)
    if kind == ExchangeKind.DIRECT or (kind == ExchangeKind.TOPIC and binding.routing_key != "#"):
        return binding.routing_key
    return _ALL_MESSAGES


def _routing_keys(section: s.Section, value: Any) -> list[str]:
    """Returns the keys that messages or their dead letters can have because of a definition."""
    keys = []
    if section is s.QUEUES:
        configs = value.delivery.declared, value.delivery.policy
        keys = [value.queue, *(config.dead_letter_routing_key for config in configs)]
    elif section is s.POLICIES:
        keys = [value.settings.dead_letter_routing_key]
    elif section in s.ROUTES:
        keys = [value.routing_key]
    return [key for key in keys if key]


def _is_spared(resource: Any) -> bool:
    """A topic, subscription or queue has a role if it may belong to a client or to the broker."""
    return bool(resource.role)
