"""Defines the catalog commands for users, tokens, ACL entries and quotas.

Each of them is answered with `Done` or a refusal, and may be repeated after a lost reply.
"""

from __future__ import annotations

from dataclasses import field

from cluster.controller.commands import CatalogCommand
from node.store.metadata.security.model import AclRule, StoredQuota, UserNote


class AddUser(CatalogCommand):
    """Creates a user. It is refused if a request with another id has taken the name."""

    name: str
    scram_sha256: str = field(repr=False)
    scram_sha512: str = field(repr=False)
    request_id: str


class ChangeUser(CatalogCommand):
    """Replaces a user's password, its disabled flag, or the notes with the given keys.

    With `is_upgrade`, a login replaces an imported hash by SCRAM verifiers. That has no effect
    unless the user still has the hash that `import_id` names.
    """

    name: str
    sets_password: bool = False
    scram_sha256: str = field(default="", repr=False)
    scram_sha512: str = field(default="", repr=False)
    sets_disabled: bool = False
    is_disabled: bool = False
    imported_hash: str = field(default="", repr=False)
    import_id: str = field(default="", repr=False)
    is_upgrade: bool = False
    notes: tuple[UserNote, ...] = ()  # A note without values is removed.


class SetVerifiers(CatalogCommand):
    """Replaces one or both of a user's verifiers, and removes an imported hash. A missing user is
    created if it gets a verifier."""

    name: str
    sets_sha256: bool
    scram_sha256: str = field(repr=False)
    sets_sha512: bool
    scram_sha512: str = field(repr=False)
    request_id: str


class RemoveUser(CatalogCommand):
    """Deletes a user with its tokens, ACL entries and quota, and frees its producer names."""

    number: int


class AddToken(CatalogCommand):
    """Stores a token, and deletes the expired tokens of the same user."""

    token_id: str
    user: str
    secret_sha256: bytes = field(repr=False)
    description: str
    ttl_ms: int
    signing_secret: str = field(default="", repr=False)


class RemoveToken(CatalogCommand):
    """Deletes a token if it exists."""

    token_id: str


class AddAcls(CatalogCommand):
    """Adds those of the rules that do not exist, all or none."""

    rules: tuple[AclRule, ...]


class RemoveAcls(CatalogCommand):
    """Deletes those of the rules that exist."""

    rules: tuple[AclRule, ...]


class ChangeQuota(CatalogCommand):
    """Copies the limits named in `limits` from `quota`. A quota without limits is deleted."""

    quota: StoredQuota
    limits: tuple[str, ...]
