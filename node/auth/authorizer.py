"""Decides from the catalog's ACL entries whether a principal has a permission."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from node.auth.permissions import Action, Permission, Principal
from node.metadata.security_model import AclRule
from node.metadata.security_tables import SecurityTables

ALL_TOPICS = "*/*"


class Authorizer:
    """Checks permissions against this node's catalog. Whatever no entry allows is denied."""

    def __init__(self, catalog: SecurityTables) -> None:
        self._catalog = catalog
        self._version = 0
        self._indexes: dict[str, _RuleIndex] = {}

    def allows(self, principal: Principal, permission: Permission) -> bool:
        if principal.is_unrestricted:
            return True
        if self._version != self._catalog.version:
            self._version = self._catalog.version
            self._indexes.clear()
        for name in (principal.name, *principal.groups):
            index = self._indexes.get(name)
            if index is None:
                rows = self._catalog.acls_of(name)
                if not rows:
                    continue  # Not caching these keeps the cache within the catalog's limits.
                index = self._indexes[name] = _RuleIndex(row.rule for row in rows)
            for rule in index.matching(permission.topic):
                if _covers(rule, permission):
                    return True
        return False

    def rules_of(self, principal: Principal) -> list[AclRule]:
        """Returns the entries of the principal and of its groups."""
        names = (principal.name, *principal.groups)
        return [row.rule for name in names for row in self._catalog.acls_of(name)]


class _RuleIndex:
    """Finds the rules that match a topic without a scan, which listings would repeat per topic."""

    def __init__(self, rules: Iterable[AclRule]) -> None:
        self._by_pattern: dict[str, list[AclRule]] = {}
        for rule in rules:
            self._by_pattern.setdefault(rule.topic, []).append(rule)
        self._prefix_lengths = sorted(
            {len(pattern) - 1 for pattern in self._by_pattern if pattern.endswith("*")}
        )

    def matching(self, topic: str | None) -> Iterator[AclRule]:
        patterns = [""]
        if topic is not None:
            patterns += (topic, ALL_TOPICS, *(topic[:n] + "*" for n in self._prefix_lengths))
        for pattern in patterns:
            yield from self._by_pattern.get(pattern, ())


def _covers(rule: AclRule, permission: Permission) -> bool:
    if permission.action is not Action.DESCRIBE and rule.action not in (
        permission.action,
        Action.ADMIN,
    ):
        return False
    return permission.via_subscription or rule.subscription in ("", permission.subscription)
