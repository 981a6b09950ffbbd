"""Chooses what a file removes. A file reaches only the sections and namespaces that it has."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from node.cli.definitions import sections as s
from node.cli.definitions.file import Definitions, names_of, parents_of, targets_of
from node.cli.definitions.state import ClusterState, namespace_of_acl
from node.protocols.definitions.acl_order import includes
from node.protocols.definitions.planner import Item
from quorumq.v1.security_pb2 import ACL_ACTION_ADMIN, ACL_ACTION_ALTER, AclEntry


class Removals:
    """Classifies the definitions that the cluster has and the file lacks.

    `replaced` has the ACL entries that the file's own replace, even without --prune. `surplus` has
    the definitions that --prune removes. `kept` maps each exception to the reason why it stays.
    """

    def __init__(self, file: Definitions, state: ClusterState) -> None:
        self._file = file
        self._state = state
        self.kept: dict[Item, str] = {}
        self.surplus = {
            item
            for section in file.sections
            for item, value in state.sections[section].items()
            if item not in file.lines and self._is_in_reach(section, item, value)
        }
        self.replaced: set[Item] = set()
        if s.ACLS in file.sections:
            self._choose_rights()
        self._keep(Item("user", "", state.caller.principal), "it is the caller")
        self._keep_what_is_needed()

    def _is_in_reach(self, section: s.Section, item: Item, value: Any) -> bool:
        """Returns whether --prune may remove this definition if the file lacks it."""
        file = self._file
        if section is s.USERS:
            return True  # Rights that stay keep their user.
        if section is s.VIRTUAL_HOSTS:
            return file.covers(value.namespace)
        if section in s.ACCESS:
            namespace = namespace_of_acl(value) if section is s.ACLS else value.namespace
            return file.covers(namespace) or Item("user", "", value.principal) in file.lines
        if section in s.RESOURCES and value.role:
            return False
        if section is s.EXCHANGES and value.config.auto_delete:
            return False
        if section is s.BINDINGS and self._is_of_spared_queue(item.namespace, value.queue):
            return False
        return file.covers(item.namespace) and item not in self._state.automatic

    def _is_of_spared_queue(self, namespace: str, name: str) -> bool:
        item = Item("queue", namespace, name)
        queue = self._state.sections[s.QUEUES].get(item)
        return bool(queue and queue.role) and item not in self._file.lines

    def _choose_rights(self) -> None:
        """A user of the file has only the file's rights. Any other principal may also get rights
        from other files, so only those in the same namespaces are replaced."""
        file = self._file
        granted = defaultdict(list)
        for entry in file.of(s.ACLS).values():
            if not entry.deny:
                granted[entry.principal].append(entry)
        for item, entry in self._state.sections[s.ACLS].items():
            if item in file.lines or entry.deny:
                continue
            file_grants = granted[entry.principal]
            namespace = namespace_of_acl(entry)
            is_replaced = (
                Item("user", "", entry.principal) in file.lines
                or (file_grants and file.is_whole_cluster)
                or (namespace and namespace in map(namespace_of_acl, file_grants))
            )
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

    def _lets_caller_manage(self, entry: AclEntry) -> bool:
        is_managing = entry.cluster and entry.action in (ACL_ACTION_ADMIN, ACL_ACTION_ALTER)
        return is_managing and entry in self._state.caller.acls

    def _keep_what_is_needed(self) -> None:
        """Keeps the parents and dead-letter targets of each remaining definition, transitively."""
        state = self._state
        known: dict[Item, tuple[s.Section, Any]] = {}
        owners: dict[Item, Item] = {}
        for section, values in state.sections.items():
            for item, value in values.items():
                known[item] = section, value
                owners |= dict.fromkeys(names_of(section, item, value), item)
        for section, values in self._file.sections.items():
            known |= {item: (section, value) for item, value in values.items()}
        pending = sorted(known.keys() - self.surplus - self.replaced)
        while pending:
            item = pending.pop()
            section, value = known[item]
            if item in self._file.lines or not self._ends_with_parent(section, item):
                for name in (*parents_of(section, value), *targets_of(section, item, value)):
                    needed = owners.get(name, name)
                    if self._keep(needed, f"the {item.kind} '{item.name}' needs it"):
                        pending.append(needed)

    def _ends_with_parent(self, section: s.Section, item: Item) -> bool:
        """Returns whether a definition is deleted with its parent, instead of keeping it alive."""
        if section is s.SUBSCRIPTIONS:  # the position of a consumer group
            return item in self._state.automatic
        if section is s.BINDINGS:  # A running client may depend on the exchange.
            return item not in self._state.automatic and s.BINDINGS not in self._file.sections
        return section is s.QUOTAS

    def _keep(self, item: Item, reason: str) -> bool:
        """Takes an item out of `surplus`, and returns whether it was there."""
        if item not in self.surplus:
            return False
        self.surplus.remove(item)
        self.kept[item] = reason
        return True
