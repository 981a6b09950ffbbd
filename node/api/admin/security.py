"""Lists the calls of SecurityService, each with the permission that it needs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from google.protobuf.empty_pb2 import Empty

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.rules import (
    ADMIN_CLUSTER,
    ALTER_CLUSTER,
    AUTHENTICATED,
    Rule,
    admin_or,
    denied,
)
from node.api.auth.credentials import Password
from node.api.auth.messages import (
    ENTRIES_MAX,
    acl_entries,
    acl_entry,
    acl_rules,
    quota_change,
    scram_iterations,
)
from node.api.auth.permissions import ALL_TOPICS, ANONYMOUS, Action, AuthMethod, Permission
from node.api.auth.scram import SHA_256, SHA_512, SaltedPassword
from node.api.auth.service import SecurityAdmin
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused, bad_request, ignoring
from node.base.work.pace import paced
from node.store.metadata.security.model import (
    CONSUMER_GROUP_PREFIX,
    DEFAULT_PRINCIPAL,
    TRANSACTIONAL_ID_PREFIX,
    AclRule,
    StoredQuota,
    UserNote,
)
from node.store.metadata.security.tables import names_principal
from node.v1.objects_pb2 import AuditedObject
from quorumq.v1 import security_pb2 as pb

__all__ = [
    "ALL_TOPICS",
    "CONSUMER_GROUP_PREFIX",
    "DEFAULT_PRINCIPAL",
    "ENTRIES_MAX",
    "SHA_256",
    "SHA_512",
    "TRANSACTIONAL_ID_PREFIX",
    "AclRule",
    "SaltedPassword",
    "SecurityApi",
    "acl_entry",
    "acl_rules",
]


_ADMINISTRATOR = Permission(Action.ADMIN)
_MANAGING = (Action.ADMIN, Action.ALTER)  # On the cluster, these allow changing ACLs.
_MANAGE_QUOTAS = admin_or(Action.ALTER_CONFIGS)
_CREATE_PASSWORDLESS_USER = admin_or(Action.ALTER, Action.ALTER_CONFIGS)


class SecurityApi:
    """Offers each RPC of security.proto as `await api.security.rpc_name(request, context)`, and
    further calls for the administrative requests of other protocols."""

    def __init__(self, service: SecurityAdmin, admission: Admission) -> None:
        self._service = service
        self._admission = admission
        query = admission.query
        change = admission.change
        self.who_am_i = query("WhoAmI", self._who_am_i, AUTHENTICATED)
        self.create_user = change("CreateUser", service.create_user, _create_user_rule)
        self._alter_user = change("AlterUser", self._change_user, _alter_user_rule)
        # This is AlterUser, except that a new `password_hash` leaves the user's connections open.
        self.replace_hash = change(
            "AlterUser", partial(self._change_user, keeps_connections=True), ADMIN_CLUSTER
        )
        self.delete_user = change("DeleteUser", service.delete_user, ADMIN_CLUSTER)
        self.list_users = query("ListUsers", service.list_users, ADMIN_CLUSTER)
        self.create_token = change("CreateToken", service.create_token, _create_token_rule)
        self.revoke_token = change("RevokeToken", service.revoke_token, self._revoke_token_rule)
        self.list_tokens = query("ListTokens", service.list_tokens, _list_tokens_rule)
        self.grant_access = change(
            "GrantAccess", service.grant_access, ALTER_CLUSTER, _lockout_rule
        )
        self.revoke_access = change("RevokeAccess", service.revoke_access, ALTER_CLUSTER)
        self.list_acls = query("ListAcls", service.list_acls, ALTER_CLUSTER)
        self.set_quota = change("SetQuota", service.set_quota, _MANAGE_QUOTAS)
        self.list_quotas = query("ListQuotas", service.list_quotas, _MANAGE_QUOTAS)

    async def alter_user(
        self, request: pb.AlterUserRequest, context: RequestContext
    ) -> pb.AlterUserResponse:
        if request.current_password and self._admission.is_enabled:
            context = await self._log_in_again(request.current_password, context)
        return await self._alter_user(request, context)

    async def _log_in_again(self, password: str, context: RequestContext) -> RequestContext:
        """Returns the context of the same user, authenticated by this password. The attempt is
        limited and audited like any other login."""
        with AS_REFUSALS, await self._admission.admit("AlterUser", context):
            if not context.principal.user_number:
                raise bad_request("current_password", "applies only if the caller is a user")
        credentials = Password(context.principal.name, password)
        proven = replace(
            context, principal=ANONYMOUS, credentials=lambda: credentials, is_browser_session=False
        )
        try:
            with AS_REFUSALS, await self._admission.admit("AlterUser", proven):
                return proven
        except RequestRefused as refused:
            if refused.reason != "UNAUTHENTICATED":
                raise
            raise denied("the current password is wrong") from None  # The login is still valid.

    async def _change_user(
        self,
        request: pb.AlterUserRequest,
        context: RequestContext,
        *,
        keeps_connections: bool = False,
    ) -> pb.AlterUserResponse:
        """Whoever finds a console open does not know its user's password, and cannot replace it."""
        caller = self._admission.catalog.users_by_number.get(context.principal.user_number)
        is_own = caller is not None and caller.name == request.name and bool(caller.password_id)
        return await self._service.alter_user(
            request,
            context,
            keeps_connections=keeps_connections,
            may_set_password=not (is_own and context.is_browser_session),
        )

    async def held_permissions(
        self, permissions: Iterable[Permission], context: RequestContext
    ) -> list[Permission]:
        """Returns those of the permissions that the caller has."""
        with AS_REFUSALS, await self._admission.admit("WhoAmI", context):
            return list(filter(context.has, permissions))

    async def all_acls(self, operation: str, context: RequestContext) -> list[AclRule]:
        """Omits the entries on MQTT topics and Redis channels, which Kafka cannot express."""
        await self._admit_reader(operation, context, ALTER_CLUSTER)
        return [rule for rule in self._admission.catalog.acls if not rule.is_on_channels]

    async def principal_quotas(self, context: RequestContext) -> list[StoredQuota]:
        await self._admit_reader("ListQuotas", context, _MANAGE_QUOTAS)
        return [quota for quota in self._admission.catalog.quotas.values() if quota.principal]

    async def check_quota(self, request: pb.SetQuotaRequest, context: RequestContext) -> None:
        """Authorizes and validates the request, but changes nothing."""
        await self._admit_reader("SetQuota", context, _MANAGE_QUOTAS)
        quota_change(request.quota)

    async def scram_iterations(self, context: RequestContext) -> dict[str, dict[str, int]]:
        """Returns the iterations by user and mechanism, for the users that have a verifier."""
        await self._admit_reader("ListUsers", context, ALTER_CLUSTER)
        users = sorted(self._admission.catalog.users.items())
        return {name: found for name, user in users if (found := scram_iterations(user))}

    async def set_scram_credentials(
        self, user: str, credentials: Mapping[str, SaltedPassword | None], context: RequestContext
    ) -> None:
        """Sets credentials by mechanism, or deletes them for None. A missing user is created."""
        changes = (f"{'set' if one else 'delete'} {name}" for name, one in credentials.items())
        await self._admission.run_change(
            "AlterScramCredentials",
            context,
            audited=AuditedObject(kind=", ".join(changes), name=user),
            needs=lambda: ALTER_CLUSTER(None, context),
            run=lambda: self._service.set_scram_credentials(user, credentials, context),
        )

    async def user_notes(
        self, context: RequestContext, name: str = ""
    ) -> dict[str, dict[str, Sequence[str]]]:
        """Returns the values of each UserNote by user and key, for all users or the named one."""
        await self._admit_reader("ListUsers", context, ADMIN_CLUSTER)
        users = self._admission.catalog.users
        chosen = filter(None, map(users.get, [name] if name else sorted(users)))
        return {
            user.name: {note.key: note.values for note in user.notes}
            async for user in paced(chosen)
        }

    async def set_user_note(
        self, user: str, key: str, values: Sequence[str], context: RequestContext
    ) -> None:
        """Stores a note on a user, or removes the note if `values` is empty."""
        note = UserNote(key=key, values=tuple(values))
        await self._admission.run_change(
            "SetUserNote",
            context,
            audited=AuditedObject(kind=key, name=user),
            needs=lambda: [_ADMINISTRATOR],
            run=lambda: self._service.set_user_note(user, note, context),
        )

    async def for_new_user[Q](
        self,
        user: str,
        change: Callable[[Q, RequestContext], Awaitable[object]],
        request: Q,
        context: RequestContext,
    ) -> None:
        """Makes a change that concerns a user, and creates the user without a password if it is
        missing. Kafka's tools give rights and credentials in any order."""
        with ignoring("USER_NOT_FOUND"):
            await change(request, context)
            return
        with ignoring("ALREADY_EXISTS"):
            await self.create_user(pb.CreateUserRequest(name=user), context)
        await change(request, context)

    async def _admit_reader(self, operation: str, context: RequestContext, rule: Rule) -> None:
        """Admits an administrator, and waits until this node's catalog is current."""
        with AS_REFUSALS, await self._admission.admit(operation, context) as ticket:
            await self._admission.authorize(ticket, Empty(), rule)
            await self._service.catch_up(context)

    async def _who_am_i(self, _: pb.WhoAmIRequest, context: RequestContext) -> pb.WhoAmIResponse:
        principal = context.principal
        rules = self._admission.authorizer.rules_of(principal)
        return pb.WhoAmIResponse(
            principal=principal.name,
            method=principal.method,
            groups=principal.groups,
            unrestricted=context.authorizer is None,
            acls=acl_entries(rules, deny=False),
            denies=acl_entries(rules, deny=True),
            expires_at_ms=principal.expires_at_ms or None,
            auth_mode=self._admission.mode,
        )

    def _revoke_token_rule(
        self, request: pb.RevokeTokenRequest, context: RequestContext
    ) -> Iterator[Permission]:
        token = self._admission.catalog.tokens.get(request.token_id)
        if token is None or token.user != context.principal.name:
            yield _ADMINISTRATOR


def _lockout_rule(request: pb.GrantAccessRequest, context: RequestContext) -> tuple[()]:
    """Ensures that whoever adds a deny entry can remove it again."""
    who = context.principal
    own_names = who.name, *who.groups, DEFAULT_PRINCIPAL
    for entry in request.entries:
        is_fatal = entry.deny and entry.cluster and int(entry.action) in _MANAGING
        if is_fatal and any(
            names_principal(entry.principal, one, is_deny=True) for one in own_names
        ):
            text = f"the deny entry would keep {who.name} from managing ACLs; only root may add it"
            raise denied(text)
    return ()


def _create_user_rule(
    request: pb.CreateUserRequest, context: RequestContext
) -> Iterable[Permission]:
    """A user without a password needs a lesser right, because Kafka's tools give ACLs and quotas to
    users that do not exist yet."""
    rule = ADMIN_CLUSTER if request.HasField("password") else _CREATE_PASSWORDLESS_USER
    return rule(request, context)


def _knows_password(user: str, context: RequestContext) -> bool:
    """Self-service needs the password, so that a leaked token cannot outlive its revocation."""
    return context.principal.name == user and context.principal.method is AuthMethod.PASSWORD


def _alter_user_rule(request: pb.AlterUserRequest, context: RequestContext) -> Iterator[Permission]:
    only_sets_password = bool(request.password) and not request.HasField("disabled")
    if not (only_sets_password and _knows_password(request.name, context)):
        yield _ADMINISTRATOR


def _create_token_rule(
    request: pb.CreateTokenRequest, context: RequestContext
) -> Iterator[Permission]:
    if not request.user and context.principal.user_number:
        request.user = context.principal.name
    if not _knows_password(request.user, context):
        yield _ADMINISTRATOR


def _list_tokens_rule(
    request: pb.ListTokensRequest, context: RequestContext
) -> Iterator[Permission]:
    if not request.user and context.principal.user_number and not context.has(_ADMINISTRATOR):
        request.user = context.principal.name
    if request.user != context.principal.name:
        yield _ADMINISTRATOR
