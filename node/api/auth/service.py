"""Implements SecurityService, the administration of users, tokens, ACL entries and quotas."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cluster.controller.commands import CatalogCommand, Done
from node.api.auth import messages, scram
from node.api.auth.access_keys import new_access_key
from node.api.auth.imported_hashes import SaltedHash
from node.api.auth.messages import PASSWORD_BYTES_MAX, PASSWORD_BYTES_MIN, verifier_change
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.options import LdapOptions
from node.api.auth.tokens import digest_of, new_token
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.base.rpc.paging import page
from node.messaging.mqtt.sessions.users import UserSessions
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.security import commands as s
from node.store.metadata.security.model import (
    NOTES_LENGTH_MAX,
    AclRule,
    StoredQuota,
    StoredUser,
    UserNote,
)
from quorumq.v1 import security_pb2 as pb

DESCRIPTION_BYTES_MAX = 200
TOKEN_TTL_MS_MAX = 100 * 365 * 86_400_000


@dataclass(eq=False, repr=False)
class SecurityAdmin:
    """Validates requests and turns them into catalog commands. Callers are authorized already."""

    access: CatalogAccess
    usage: NamespaceUsage
    sessions: UserSessions
    ldap: LdapOptions | None

    def __post_init__(self) -> None:
        self._catalog = self.access.catalog

    async def create_user(self, request: pb.CreateUserRequest, call: Call) -> pb.CreateUserResponse:
        messages.check_user_name(request.name)
        has_password = request.HasField("password")
        sha256, sha512 = await _verifiers(request.password) if has_password else ("", "")
        command = s.AddUser(
            name=request.name,
            scram_sha256=sha256,
            scram_sha512=sha512,
            request_id=secrets.token_hex(8),
        )
        await self._change_catalog(command, Deadline.of(call))
        return pb.CreateUserResponse(user=messages.user_info(self._user(request.name)))

    async def alter_user(
        self,
        request: pb.AlterUserRequest,
        call: Call,
        *,
        keeps_connections: bool = False,
        may_set_password: bool = True,
    ) -> pb.AlterUserResponse:
        messages.check_user_name(request.name)
        sha256 = ""
        sha512 = ""
        imported_hash = ""
        import_id = ""
        if request.password:
            earlier = await self._earlier_verifiers(request.name, call)
            sha256, sha512 = await _verifiers(request.password, earlier)
            if earlier:  # A password that is set again must not revive its earlier logins.
                import_id = secrets.token_hex(8)
        if request.password_hash:
            await self.catch_up(call)
            user = self._catalog.users.get(request.name)
            imported_hash, import_id = await _new_imported_hash(request, user, keeps_connections)
        command = s.ChangeUser(
            name=request.name,
            sets_password=request.HasField("password") or bool(imported_hash),
            scram_sha256=sha256,
            scram_sha512=sha512,
            sets_disabled=request.HasField("disabled"),
            is_disabled=request.disabled,
            imported_hash=imported_hash,
            import_id=import_id,
        )
        if command.sets_password and not may_set_password:
            raise RequestRefused(
                "PERMISSION_DENIED", "changing your password needs the current one"
            )
        await self._change_catalog(command, Deadline.of(call))
        return pb.AlterUserResponse(user=messages.user_info(self._user(request.name)))

    async def _earlier_verifiers(self, name: str, call: Call) -> tuple[str, ...]:
        await self.catch_up(call)
        user = self._catalog.users.get(name)
        if user is None:
            return ()
        return user.known_verifiers

    async def set_scram_credentials(
        self, name: str, credentials: Mapping[str, scram.SaltedPassword | None], call: Call
    ) -> None:
        deadline = Deadline.of(call)
        await self.access.current(deadline)
        command = verifier_change(name, self._catalog.users.get(name), credentials)
        await self._change_catalog(command, deadline)

    async def set_user_note(self, name: str, note: UserNote, call: Call) -> None:
        await self.catch_up(call)
        notes = {one.key: one.values for one in self._user(name).notes}
        if notes.get(note.key, ()) == note.values:
            return
        notes[note.key] = note.values
        length = sum(len(key) + sum(map(len, values)) for key, values in notes.items())
        if note.values and length > NOTES_LENGTH_MAX:
            text = f"the tags and permissions of a user can have {NOTES_LENGTH_MAX} characters"
            raise RequestRefused("BAD_REQUEST", text)
        command = s.ChangeUser(name=name, notes=(note,))
        await self._change_catalog(command, Deadline.of(call))

    async def catch_up(self, call: Call) -> None:
        """Returns when this node's catalog has every earlier change."""
        await self.access.current(Deadline.of(call))

    async def delete_user(self, request: pb.DeleteUserRequest, call: Call) -> pb.DeleteUserResponse:
        """The user is removed last, so that a repeat completes an interrupted deletion."""
        deadline = Deadline.of(call)
        await self.access.current(deadline)
        user = self._user(request.name)
        await self._change_catalog(
            s.ChangeUser(name=user.name, sets_disabled=True, is_disabled=True), deadline
        )
        try:
            deleted = await self.sessions.delete_all(user.name)
        except RequestRefused as refused:
            text = f"{user.name} is disabled, but may still have MQTT sessions; delete it again"
            raise RequestRefused("OUTCOME_UNKNOWN", f"{text}: {refused.error.message}") from refused
        await self._change_catalog(s.RemoveUser(number=user.number), Deadline.of(call))
        return pb.DeleteUserResponse(deleted_mqtt_sessions=deleted)

    async def list_users(self, request: pb.ListUsersRequest, call: Call) -> pb.ListUsersResponse:
        await self.access.fresh(Deadline.of(call))
        users = self._catalog.users
        names, token = page(sorted(users), str, size=request.page_size, token=request.page_token)
        return pb.ListUsersResponse(
            users=[messages.user_info(users[name]) for name in names], next_page_token=token
        )

    async def create_token(
        self, request: pb.CreateTokenRequest, call: Call
    ) -> pb.CreateTokenResponse:
        if not request.user:
            raise bad_request("user", "is required unless the caller is a user")
        messages.check_user_name(request.user)
        check_within("ttl_ms", request.ttl_ms, 0, TOKEN_TTL_MS_MAX)
        if len(request.description.encode()) > DESCRIPTION_BYTES_MAX:
            raise bad_request("description", f"is longer than {DESCRIPTION_BYTES_MAX} bytes")
        token_id, secret = new_access_key() if request.access_key else new_token()
        command = s.AddToken(
            token_id=token_id,
            user=request.user,
            secret_sha256=b"" if request.access_key else digest_of(secret),
            description=request.description,
            ttl_ms=request.ttl_ms,
            signing_secret=secret if request.access_key else "",
        )
        await self._change_catalog(command, Deadline.of(call))
        token = self._catalog.tokens.get(token_id)
        if token is None:
            raise RequestRefused("TOKEN_NOT_FOUND", "the token was deleted while it was created")
        return pb.CreateTokenResponse(token=messages.token_info(token), secret=secret)

    async def revoke_token(
        self, request: pb.RevokeTokenRequest, call: Call
    ) -> pb.RevokeTokenResponse:
        deadline = Deadline.of(call)
        await self.access.current(deadline)
        if request.token_id not in self._catalog.tokens:
            raise RequestRefused("TOKEN_NOT_FOUND", "there is no token with this id")
        await self._change_catalog(s.RemoveToken(token_id=request.token_id), deadline)
        return pb.RevokeTokenResponse()

    async def list_tokens(self, request: pb.ListTokensRequest, call: Call) -> pb.ListTokensResponse:
        await self.access.fresh(Deadline.of(call))
        tokens = self._catalog.tokens
        user = request.user and self._user(request.user).name
        ids = [token.token_id for token in self._catalog.tokens_of(user)] if user else tokens
        chosen, token = page(sorted(ids), str, size=request.page_size, token=request.page_token)
        return pb.ListTokensResponse(
            tokens=[messages.token_info(tokens[one]) for one in chosen], next_page_token=token
        )

    async def grant_access(
        self, request: pb.GrantAccessRequest, call: Call
    ) -> pb.GrantAccessResponse:
        deadline = Deadline.of(call)
        rules = messages.acl_rules(request.entries)
        self._check_effective(rules)
        await self.access.current(deadline)
        added = sum(rule not in self._catalog.acls for rule in rules)
        await self._change_catalog(s.AddAcls(rules=rules), deadline)
        return pb.GrantAccessResponse(added=added)

    def _check_effective(self, rules: Sequence[AclRule]) -> None:
        """Refuses a deny entry on an LDAP group if no account is ever found in one."""
        if self.ldap is None or self.ldap.group_base:
            return
        for rule in rules:
            if rule.is_deny and rule.principal.startswith("group:ldap:"):
                text = f"a deny entry on {rule.principal} has no effect without ldap_group_base"
                raise RequestRefused("BAD_REQUEST", text)

    async def revoke_access(
        self, request: pb.RevokeAccessRequest, call: Call
    ) -> pb.RevokeAccessResponse:
        deadline = Deadline.of(call)
        rules = messages.acl_rules(request.entries)
        await self.access.current(deadline)
        removed = sum(rule in self._catalog.acls for rule in rules)
        await self._change_catalog(s.RemoveAcls(rules=rules), deadline)
        return pb.RevokeAccessResponse(removed=removed)

    async def list_acls(self, request: pb.ListAclsRequest, call: Call) -> pb.ListAclsResponse:
        await self.access.fresh(Deadline.of(call))
        catalog = self._catalog
        principal = request.principal
        rows = catalog.acls_matching(principal) if principal else catalog.acls.values()
        rules = {f"{row.rule.principal}\0{row.number:016x}": row.rule for row in rows}
        keys, token = page(sorted(rules), str, size=request.page_size, token=request.page_token)
        listed = [rules[key] for key in keys]
        return pb.ListAclsResponse(
            entries=messages.acl_entries(listed, deny=False),
            denies=messages.acl_entries(listed, deny=True),
            next_page_token=token,
        )

    async def set_quota(self, request: pb.SetQuotaRequest, call: Call) -> pb.SetQuotaResponse:
        command = messages.quota_change(request.quota)
        await self._change_catalog(command, Deadline.of(call))
        principal = command.quota.principal
        namespace = command.quota.namespace
        unlimited = StoredQuota(principal=principal, namespace=namespace)
        quota = self._catalog.quotas.get((principal, namespace), unlimited)
        return pb.SetQuotaResponse(quota=messages.quota_message(quota))

    async def list_quotas(self, request: pb.ListQuotasRequest, call: Call) -> pb.ListQuotasResponse:
        await self.access.fresh(Deadline.of(call))
        quotas = {"\0".join(key): quota for key, quota in self._catalog.quotas.items()}
        keys, token = page(sorted(quotas), str, size=request.page_size, token=request.page_token)
        return pb.ListQuotasResponse(
            quotas=[self._quota_status(quotas[key]) for key in keys], next_page_token=token
        )

    def _quota_status(self, quota: StoredQuota) -> pb.QuotaStatus:
        status = pb.QuotaStatus(quota=messages.quota_message(quota))
        if quota.namespace:
            status.partitions = self._catalog.partitions_in(quota.namespace)
        if quota.stored_bytes_max:
            status.stored_bytes = self.usage.stored_bytes(quota.namespace)
        return status

    def _user(self, name: str) -> StoredUser:
        user = self._catalog.users.get(name)
        if user is None:
            raise RequestRefused("USER_NOT_FOUND", f"there is no user {name[:200]!r}")
        return user

    async def _change_catalog(self, command: CatalogCommand, deadline: Deadline) -> None:
        await self.access.current(deadline)
        await self.access.command(lambda: command, Done, deadline)


async def _verifiers(password: str, earlier: tuple[str, ...] = ()) -> tuple[str, str]:
    if not PASSWORD_BYTES_MIN <= len(password.encode()) <= PASSWORD_BYTES_MAX:
        text = f"must have {PASSWORD_BYTES_MIN} to {PASSWORD_BYTES_MAX} bytes"
        raise bad_request("password", text)
    return await asyncio.to_thread(scram.verifiers, password, earlier)


async def _new_imported_hash(
    request: pb.AlterUserRequest, user: StoredUser | None, keeps_connections: bool
) -> tuple[str, str]:
    """Returns the stored form and its id, or empty strings if the user was last given this hash."""
    if request.HasField("password"):
        raise bad_request("password_hash", "excludes password")
    try:
        parsed = SaltedHash.parse(request.password_hash)
    except ValueError as error:
        raise bad_request("password_hash", str(error)) from None
    previous = user.password_id if user else ""
    import_id = await asyncio.to_thread(parsed.import_id, previous, keeps_connections)
    if import_id == previous:
        return "", ""
    return await asyncio.to_thread(parsed.stored), import_id
