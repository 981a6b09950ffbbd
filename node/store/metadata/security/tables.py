"""Stores and indexes the catalog rows for users, tokens, ACL entries and quotas."""

from __future__ import annotations

import re
from collections.abc import Mapping

from cluster import features
from cluster.controller.table import Table
from node.store.metadata.security.model import (
    DEFAULT_PRINCIPAL,
    AclRule,
    SecurityCounters,
    StoredAcl,
    StoredQuota,
    StoredToken,
    StoredUser,
    folded,
)
from node.store.metadata.topics.tables import TopicTables

_HTTP_TAG_PREFIX = "group:http:"
_PROVIDED_NAME = re.compile(r"(?:http|ldap):|group:(?:http|ldap):(?!//)")


def canonical_name(principal: str) -> str:
    """Returns the name under which grants are matched. The tags of an HTTP login service
    ignore case. A URL is no tag, but the group of a JWT."""
    is_tag = principal.startswith(_HTTP_TAG_PREFIX) and not principal.startswith("group:http://")
    return principal.lower() if is_tag else principal


def names_principal(written: str, principal: str, *, is_deny: bool) -> bool:
    """Returns whether an ACL entry with the name `written` applies to a principal or group."""
    return _match_key(written, is_deny) == _match_key(principal, is_deny)


def _match_key(principal: str, is_deny: bool) -> tuple[str, bool]:
    """A login provider may take several spellings for one name, so a deny entry covers them all.
    It may also take them for different accounts, so a grant does not."""
    if is_deny and _PROVIDED_NAME.match(principal):
        return folded(principal), is_deny
    return canonical_name(principal), is_deny


class SecurityTables(TopicTables):
    """Adds the security tables to the catalog. Only `put` and `drop` may change the indexes."""

    # A local counter for invalidating cached rights. It rises with every change of a user, a token,
    # an ACL entry or the name of a topic.
    access_changes = 0

    def _clear(self) -> None:
        super()._clear()
        self.access_changes += 1
        self._add(Table("security_numbers", SecurityCounters, lambda _: 0, block_rows=1))
        users = self._add(Table("users", StoredUser, block_rows=64))
        tokens = self._add(Table("tokens", StoredToken, block_rows=128))
        acls = self._add(Table("user_acls", StoredAcl, block_rows=128))
        quotas = self._add(Table("quotas", StoredQuota, block_rows=128))
        self.users_by_number: Mapping[int, StoredUser] = users.rows
        self.users: Mapping[str, StoredUser] = users.unique(lambda row: row.name)
        self.tokens: Mapping[str, StoredToken] = tokens.unique(lambda row: row.token_id)
        self.acls: Mapping[AclRule, StoredAcl] = acls.unique(lambda row: row.rule)
        self.quotas: Mapping[tuple[str, str], StoredQuota] = quotas.unique(
            lambda row: (row.principal, row.namespace)
        )
        self._tokens_by_user = tokens.grouped(lambda row: row.user)
        self._acls_by_principal = acls.grouped(lambda row: row.rule.principal)
        self._acls_by_match_key = acls.grouped(
            lambda row: _match_key(row.rule.principal, row.rule.is_deny)
        )
        self._acls_by_effect = acls.grouped(lambda row: row.rule.is_deny)
        self._quotas_by_storage = quotas.grouped(lambda row: row.stored_bytes_max > 0)
        for table in (users, tokens, acls):
            table.follow(self._access_changed)

    def _access_changed(self, _old: object, _new: object) -> None:
        self.access_changes += 1

    def take_row_number(self) -> int:
        """Allocates the number of a new user, token, ACL entry or quota."""
        return self.take_number("next_row", of=SecurityCounters)

    def tokens_of(self, user: str) -> list[StoredToken]:
        return _by_number(self._tokens_by_user.get(user, {}))

    def acls_of(self, principal: str) -> list[StoredAcl]:
        return _by_number(self._acls_by_principal.get(principal, {}))

    def acls_matching(self, principal: str) -> list[StoredAcl]:
        """Works like `acls_of`, but includes the entries in other spellings that apply."""
        grants = self._acls_by_match_key.get(_match_key(principal, is_deny=False), {})
        denies = self._acls_by_match_key.get(_match_key(principal, is_deny=True), {})
        return _by_number({**grants, **denies})

    @property
    def has_denies(self) -> bool:
        return bool(self._acls_by_effect.get(True))

    def deny_rules(self) -> list[AclRule]:
        return [row.rule for row in self._acls_by_effect.get(True, {}).values()]

    def denied_principals(self) -> list[str]:
        """Returns the principals that have a deny entry."""
        return sorted({rule.principal for rule in self.deny_rules()})

    def principal_limit(self, principal: str, name: str) -> int:
        """Returns one of PRINCIPAL_LIMITS, or 0 if neither the principal nor `*` sets it."""
        for key in (principal, DEFAULT_PRINCIPAL):
            quota = self.quota_in_force(key, "")
            if quota is not None and (limit := int(getattr(quota, name))):
                return limit
        return 0

    def namespace_quota(self, namespace: str) -> StoredQuota | None:
        return self.quota_in_force("", namespace)

    def quota_in_force(self, principal: str, namespace: str) -> StoredQuota | None:
        """Returns the quota that applies, if any. One that a mirror has copied applies only after
        the promotion, unless it is a user's quota."""
        quota = self.quotas.get((principal, namespace))
        if quota is None or principal in self.users:
            return quota
        is_confined = self.counters.machine_version >= features.CONFINED_COPIES
        return None if is_confined and self.mirrors_of(quota) else quota

    def storage_quotas(self) -> list[StoredQuota]:
        """Returns the quotas that limit stored bytes."""
        return _by_number(self._quotas_by_storage.get(True, {}))

    def partitions_in(self, namespace: str) -> int:
        dedicated = sum(topic.partitions for topic in self.topics_in(namespace))
        return dedicated + self.shared.count_in(namespace)


def _by_number[Row](rows: Mapping[int, Row]) -> list[Row]:
    return [rows[number] for number in sorted(rows)]
