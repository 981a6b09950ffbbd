"""Matches the ACL entries that name consumer groups instead of topics."""

from __future__ import annotations

from collections.abc import Iterable

from node.store.metadata.security.model import CONSUMER_GROUP_PREFIX, AclRule, Action
from node.store.metadata.topics.names import escape, unescape


class GroupRules:
    """Holds one principal's entries on groups. A pattern is a name, or a prefix and `*`."""

    def __init__(self, rules: Iterable[AclRule]) -> None:
        self._by_key: dict[str, list[Action]] = {}
        self._prefixes: list[tuple[str, Action]] = []
        for rule in rules:
            pattern = rule.topic.removeprefix(CONSUMER_GROUP_PREFIX)
            if pattern.endswith("*"):
                self._prefixes.append((pattern[:-1], rule.action))
            else:
                self._by_key.setdefault(escape(pattern), []).append(rule.action)

    def allows(self, action: Action, key: str) -> bool:
        """`key` is the escaped name of the group, and thus the name of its subscriptions."""
        granted = list(self._by_key.get(key, ()))
        if self._prefixes and key:
            name = unescape(key) or key
            granted += (one for prefix, one in self._prefixes if name.startswith(prefix))
        return any(action in (one, Action.DESCRIBE) or one is Action.ADMIN for one in granted)
