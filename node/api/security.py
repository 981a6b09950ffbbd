"""Lists the calls of SecurityService, each with the permission that it needs."""

from __future__ import annotations

from collections.abc import Iterator

from node.api.admission import Admission
from node.api.context import RequestContext
from node.api.rules import ADMIN_CLUSTER, AUTHENTICATED
from node.auth.messages import acl_entry
from node.auth.permissions import Action, AuthMethod, Permission
from node.auth.service import SecurityAdmin
from quorumq.v1 import security_pb2 as pb

_ADMINISTRATOR = Permission(Action.ADMIN)


class SecurityApi:
    """Offers each RPC of security.proto as `await api.security.rpc_name(request, context)`."""

    def __init__(self, service: SecurityAdmin, admission: Admission) -> None:
        self._admission = admission
        query, change = admission.query, admission.change
        self.who_am_i = query("WhoAmI", self._who_am_i, AUTHENTICATED)
        self.create_user = change("CreateUser", service.create_user, ADMIN_CLUSTER)
        self.alter_user = change("AlterUser", service.alter_user, _alter_user_rule)
        self.delete_user = change("DeleteUser", service.delete_user, ADMIN_CLUSTER)
        self.list_users = query("ListUsers", service.list_users, ADMIN_CLUSTER)
        self.create_token = change("CreateToken", service.create_token, _create_token_rule)
        self.revoke_token = change("RevokeToken", service.revoke_token, self._revoke_token_rule)
        self.list_tokens = query("ListTokens", service.list_tokens, _list_tokens_rule)
        self.grant_access = change("GrantAccess", service.grant_access, ADMIN_CLUSTER)
        self.revoke_access = change("RevokeAccess", service.revoke_access, ADMIN_CLUSTER)
        self.list_acls = query("ListAcls", service.list_acls, ADMIN_CLUSTER)
        self.set_quota = change("SetQuota", service.set_quota, ADMIN_CLUSTER)
        self.list_quotas = query("ListQuotas", service.list_quotas, ADMIN_CLUSTER)

    async def _who_am_i(self, _: pb.WhoAmIRequest, context: RequestContext) -> pb.WhoAmIResponse:
        principal = context.principal
        return pb.WhoAmIResponse(
            principal=principal.name,
            method=principal.method,
            groups=principal.groups,
            unrestricted=context.authorizer is None,
            acls=map(acl_entry, self._admission.authorizer.rules_of(principal)),
            expires_at_ms=principal.expires_at_ms or None,
            auth_mode=self._admission.mode,
        )

    def _revoke_token_rule(
        self, request: pb.RevokeTokenRequest, context: RequestContext
    ) -> Iterator[Permission]:
        token = self._admission.catalog.tokens.get(request.token_id)
        if token is None or token.user != context.principal.name:
            yield _ADMINISTRATOR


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
