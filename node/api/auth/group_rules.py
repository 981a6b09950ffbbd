"""Matches the ACL entries that name consumer groups instead of topics."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from node.store.metadata.security.model import (
    CONFIG_ACTIONS,
    CONSUMER_GROUP_PREFIX,
    AclRule,
    Action,
)
from node.store.metadata.topics.names import escape, unescape


class GroupRules:
    """Holds one principal's entries on groups. A pattern is a name, or a prefix and `*`."""

    def __init__(self, rules: Iterable[AclRule]) -> None:
        self.actions: set[Action] = set()  # of all entries
        self._by_key: dict[str, list[Action]] = {}
        self._prefixes: list[tuple[str, Action]] = []
        for rule in rules:
            self.actions.add(rule.action)
            pattern = rule.topic.removeprefix(CONSUMER_GROUP_PREFIX)
            if pattern.endswith("*"):
                self._prefixes.append((pattern[:-1], rule.action))
            else:
                self._by_key.setdefault(escape(pattern), []).append(rule.action)

    def allows(self, action: Action, key: str) -> bool:
        """`key` is the escaped name of the group, and thus the name of its subscriptions."""
        granted = self.actions_on(key, unescape)
        if action is Action.DESCRIBE:
            return any(one not in CONFIG_ACTIONS for one in granted)
        if action is Action.DESCRIBE_CONFIGS and Action.ALTER_CONFIGS in granted:
            return True
        return action in granted or Action.ADMIN in granted

    def actions_on(self, key: str, name_of: Callable[[str], str | None]) -> list[Action]:
        """Returns the actions of the entries that match. Prefixes apply to `name_of(key)`."""
        actions = list(self._by_key.get(key, ()))
        if self._prefixes and key:
            name = name_of(key) or key
            actions += (one for prefix, one in self._prefixes if name.startswith(prefix))
        return actions
