"""Applies the catalog commands for users, tokens, ACL entries and quotas, deterministically.

A password is stored as SCRAM *verifiers*. A user from another broker has an `imported_hash`
instead, until an *upgrade* replaces that by verifiers of the same password.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from cluster import features
from cluster.controller.commands import CatalogRefused, CatalogReply, Done
from node.store.metadata.refusals import already_exists, over_limit, refusal
from node.store.metadata.security import commands as s
from node.store.metadata.security.model import (
    ACLS_MAX,
    ACLS_PER_PRINCIPAL_MAX,
    NAMESPACE_LIMITS,
    PRINCIPAL_LIMITS,
    QUOTAS_MAX,
    TOKENS_MAX,
    TOKENS_PER_USER_MAX,
    USERS_MAX,
    StoredAcl,
    StoredQuota,
    StoredToken,
    StoredUser,
    is_user_principal,
)
from node.store.metadata.security.tables import SecurityTables

_FORMER_VERIFIERS_MAX = 6  # three passwords, with two mechanisms each


def add_user(tables: SecurityTables, command: s.AddUser) -> CatalogReply:
    if (existing := tables.users.get(command.name)) is not None:
        if existing.request_id == command.request_id:
            return Done()
        return already_exists(f"user {command.name} exists already")
    if len(tables.users) >= USERS_MAX:
        return _full(f"a cluster can have {USERS_MAX} users")
    tables.put(
        StoredUser(
            number=tables.take_row_number(),
            name=command.name,
            scram_sha256=command.scram_sha256,
            scram_sha512=command.scram_sha512,
            is_disabled=False,
            created_at_ms=tables.counters.wall_ms,
            request_id=command.request_id,
        )
    )
    return Done()


def change_user(tables: SecurityTables, command: s.ChangeUser) -> CatalogReply:
    user = tables.users.get(command.name)
    if user is None:
        return _no_user(command.name)
    has_same_import = user.imported_hash and user.import_id == command.import_id
    if command.is_upgrade and not has_same_import:
        return Done()  # The password was changed or upgraded meanwhile.
    if command.sets_password:
        user = replace(
            user,
            scram_sha256=command.scram_sha256,
            scram_sha512=command.scram_sha512,
            imported_hash=command.imported_hash,
            import_id=command.import_id,
        )
    if command.sets_disabled:
        user = replace(user, is_disabled=command.is_disabled)
    if command.notes:
        # A note replaces the one with its key, and deletes it if it has no values.
        notes = {note.key: note for note in (*user.notes, *command.notes)}
        user = replace(user, notes=tuple(note for note in notes.values() if note.values))
    _replace_user(tables, user)
    return Done()


def set_verifiers(tables: SecurityTables, command: s.SetVerifiers) -> CatalogReply:
    """Sets or clears SCRAM verifiers, and creates the user if necessary.

    A verifier does not show whether it has the same password as the other one. Replacing one
    therefore removes the other, which would keep the old password valid. Adding one keeps the
    other, because Kafka's tools set the two mechanisms in separate requests.
    """
    name = command.name
    request_id = command.request_id
    if name not in tables.users:
        if not command.scram_sha256 and not command.scram_sha512:
            return _no_user(name)
        add = s.AddUser(name=name, scram_sha256="", scram_sha512="", request_id=request_id)
        reply = add_user(tables, add)
        if isinstance(reply, CatalogRefused):
            return reply
    user = tables.users[name]
    if tables.counters.machine_version >= features.REPLACED_PASSWORDS and _replaces(command, user):
        user = replace(user, scram_sha256="", scram_sha512="")
    sha256 = command.scram_sha256 if command.sets_sha256 else user.scram_sha256
    sha512 = command.scram_sha512 if command.sets_sha512 else user.scram_sha512
    user = replace(user, scram_sha256=sha256, scram_sha512=sha512, imported_hash="")
    _replace_user(tables, replace(user, import_id=request_id if sha256 or sha512 else ""))
    return Done()


def _replaces(command: s.SetVerifiers, user: StoredUser) -> bool:
    """Returns whether the command overwrites a verifier with another one. A repeat does not."""
    pairs = (user.scram_sha256, command.scram_sha256), (user.scram_sha512, command.scram_sha512)
    return any(old and new and old != new for old, new in pairs)


def _replace_user(tables: SecurityTables, user: StoredUser) -> None:
    """Stores a changed user. It remembers the replaced SCRAM verifiers, unless no password is
    left."""
    former = []
    if user.password_id and tables.counters.machine_version >= features.FORMER_PASSWORDS:
        present = user.scram_sha256, user.scram_sha512
        former = [
            verifier
            for verifier in tables.users[user.name].known_verifiers
            if verifier not in present
        ]
    tables.put(replace(user, former_verifiers=tuple(former[:_FORMER_VERIFIERS_MAX])))


def remove_user(tables: SecurityTables, command: s.RemoveUser) -> CatalogReply:
    user = tables.users_by_number.get(command.number)
    if user is None:
        return Done()
    for row in (user, *tables.tokens_of(user.name), *tables.acls_of(user.name)):
        tables.drop(row)
    if (quota := tables.quotas.get((user.name, ""))) is not None:
        tables.drop(quota)
    for producer in tables.producers_owned_by(user.name):
        tables.put(replace(producer, owner=""))
    return Done()


def add_token(tables: SecurityTables, command: s.AddToken) -> CatalogReply:
    if command.token_id in tables.tokens:
        return Done()
    if command.user not in tables.users:
        return _no_user(command.user)
    now_ms = tables.counters.wall_ms
    own = tables.tokens_of(command.user)
    expired = [token for token in own if 0 < token.expires_at_ms <= now_ms]
    if not expired and (len(own) >= TOKENS_PER_USER_MAX or len(tables.tokens) >= TOKENS_MAX):
        return _full(f"a user can have {TOKENS_PER_USER_MAX} tokens, and a cluster {TOKENS_MAX}")
    for token in expired:
        tables.drop(token)
    tables.put(
        StoredToken(
            number=tables.take_row_number(),
            token_id=command.token_id,
            user=command.user,
            secret_sha256=command.secret_sha256,
            description=command.description,
            created_at_ms=now_ms,
            expires_at_ms=now_ms + command.ttl_ms if command.ttl_ms else 0,
            signing_secret=command.signing_secret,
        )
    )
    return Done()


def remove_token(tables: SecurityTables, command: s.RemoveToken) -> CatalogReply:
    if (token := tables.tokens.get(command.token_id)) is not None:
        tables.drop(token)
    return Done()


def add_acls(tables: SecurityTables, command: s.AddAcls) -> CatalogReply:
    rules = [rule for rule in dict.fromkeys(command.rules) if rule not in tables.acls]
    for principal, count in Counter(rule.principal for rule in rules).items():
        if is_user_principal(principal) and principal not in tables.users:
            return _no_user(principal)
        if len(tables.acls_of(principal)) + count > ACLS_PER_PRINCIPAL_MAX:
            return _full(f"a principal can have {ACLS_PER_PRINCIPAL_MAX} ACL entries")
    if len(tables.acls) + len(rules) > ACLS_MAX:
        return _full(f"a cluster can have {ACLS_MAX} ACL entries")
    for rule in rules:
        tables.put(StoredAcl(number=tables.take_row_number(), rule=rule))
    return Done()


def remove_acls(tables: SecurityTables, command: s.RemoveAcls) -> CatalogReply:
    for rule in command.rules:
        if (row := tables.acls.get(rule)) is not None:
            tables.drop(row)
    return Done()


def change_quota(tables: SecurityTables, command: s.ChangeQuota) -> CatalogReply:
    principal = command.quota.principal
    namespace = command.quota.namespace
    if is_user_principal(principal) and principal not in tables.users:
        return _no_user(principal)
    old = tables.quotas.get((principal, namespace))
    quota = replace(
        old or StoredQuota(principal=principal, namespace=namespace),
        **{name: getattr(command.quota, name) for name in command.limits},
    )
    has_limits = any(getattr(quota, name) for name in (*PRINCIPAL_LIMITS, *NAMESPACE_LIMITS))
    if not has_limits:
        if old is not None:
            tables.drop(old)
    elif old is not None:
        tables.put(quota)
    elif len(tables.quotas) < QUOTAS_MAX:
        tables.put(replace(quota, number=tables.take_row_number()))
    else:
        return _full(f"a cluster can have {QUOTAS_MAX} quotas")
    return Done()


def _no_user(name: str) -> CatalogRefused:
    return refusal("USER_NOT_FOUND", f"there is no user {name[:200]!r}")


def _full(message: str) -> CatalogRefused:
    return over_limit(f"{message} at most")
