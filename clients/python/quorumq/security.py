"""Users, tokens, access control lists and quotas. security.proto describes the results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from quorumq import methods
from quorumq.admin import ServiceCalls
from quorumq.arguments import Duration, methods_name_arguments, milliseconds
from quorumq.v1 import security_pb2 as pb

AclAction = Literal[
    "produce",
    "consume",
    "describe",
    "admin",
    "create",
    "delete",
    "read",
    "describe_configs",
    "idempotent_write",
    "alter",
    "alter_configs",
    "cluster_action",
]

ACTIONS = {
    "produce": pb.ACL_ACTION_PRODUCE,
    "consume": pb.ACL_ACTION_CONSUME,
    "describe": pb.ACL_ACTION_DESCRIBE,
    "admin": pb.ACL_ACTION_ADMIN,
    "create": pb.ACL_ACTION_CREATE,
    "delete": pb.ACL_ACTION_DELETE,
    "read": pb.ACL_ACTION_READ,
    "describe_configs": pb.ACL_ACTION_DESCRIBE_CONFIGS,
    "idempotent_write": pb.ACL_ACTION_IDEMPOTENT_WRITE,
    "alter": pb.ACL_ACTION_ALTER,
    "alter_configs": pb.ACL_ACTION_ALTER_CONFIGS,
    "cluster_action": pb.ACL_ACTION_CLUSTER_ACTION,
}


@methods_name_arguments
class Security(ServiceCalls):
    """Manages users, tokens, access control lists and quotas.

    It is available as `client.security`. Unless noted, a call needs the `admin` right on the
    cluster. Results and `timeout_ms` work as in `Admin`.
    """

    async def whoami(self) -> pb.WhoAmIResponse:
        """Returns the caller's identity and rights. It needs no rights."""
        return await self._call(methods.WHO_AM_I, pb.WhoAmIRequest())

    async def create_user(self, name: str, *, password: str | None = None) -> pb.UserInfo:
        """Creates a user without rights. Raises AlreadyExists."""
        request = pb.CreateUserRequest(name=name, password=password)
        return (await self._call(methods.CREATE_USER, request)).user

    async def alter_user(
        self,
        name: str,
        *,
        password: str | None = None,
        disabled: bool | None = None,
        password_hash: str = "",
        current_password: str = "",
    ) -> pb.UserInfo:
        """Changes a user's password, or disables or enables the user.

        An empty `password` removes the password. `password_hash` sets it from a RabbitMQ hash, such
        as "sha256:BASE64". Users may change their own password if they logged in with it, or give
        it as `current_password`.
        """
        request = pb.AlterUserRequest(
            name=name,
            password=password,
            disabled=disabled,
            password_hash=password_hash,
            current_password=current_password,
        )
        return (await self._call(methods.ALTER_USER, request)).user

    async def delete_user(self, name: str) -> int:
        """Deletes a user with its tokens, ACL entries, quota and persistent MQTT sessions, and
        returns the number of those sessions. Raises NotFound."""
        response = await self._call(methods.DELETE_USER, pb.DeleteUserRequest(name=name))
        return response.deleted_mqtt_sessions

    async def list_users(self) -> list[pb.UserInfo]:
        """Returns all users, ordered by name."""
        pages = self._pages(methods.LIST_USERS, pb.ListUsersRequest())
        return [found async for page in pages for found in page.users]

    async def create_token(
        self,
        user: str = "",
        *,
        description: str = "",
        ttl_ms: Duration = 0,
        access_key: bool = False,
    ) -> pb.CreateTokenResponse:
        """Creates a token for `user`, by default the caller. Its `secret` cannot be retrieved
        later. With a `ttl_ms` of 0 it is valid until it is revoked.

        With `access_key`, it is an access key for AWS SDKs, whose id is the token id."""
        request = pb.CreateTokenRequest(
            user=user,
            description=description,
            ttl_ms=milliseconds("ttl_ms", ttl_ms),
            access_key=access_key,
        )
        return await self._call(methods.CREATE_TOKEN, request)

    async def revoke_token(self, token_id: str) -> None:
        """Revokes a token and ends its streams. Users may revoke their own. Raises NotFound."""
        await self._call(methods.REVOKE_TOKEN, pb.RevokeTokenRequest(token_id=token_id))

    async def list_tokens(self, user: str = "") -> list[pb.TokenInfo]:
        """Returns the tokens of `user`, or all that the caller may see, without their secrets."""
        pages = self._pages(methods.LIST_TOKENS, pb.ListTokensRequest(user=user))
        return [found async for page in pages for found in page.tokens]

    async def grant(
        self,
        principal: str,
        actions: AclAction | Sequence[AclAction],
        *,
        topic: str = "",
        subscription: str = "",
        cluster: bool = False,
        deny: bool = False,
    ) -> int:
        """Allows actions on a topic, a pattern such as "shop/*", one subscription of those topics,
        or the cluster. Returns the number of entries that are new.

        With `deny`, the entries deny the actions, whatever others allow. The principal "*" stands
        for every authenticated caller."""
        entries = _entries(principal, actions, topic, subscription, cluster, deny)
        request = pb.GrantAccessRequest(entries=entries)
        return (await self._call(methods.GRANT_ACCESS, request)).added

    async def revoke(
        self,
        principal: str,
        actions: AclAction | Sequence[AclAction],
        *,
        topic: str = "",
        subscription: str = "",
        cluster: bool = False,
        deny: bool = False,
    ) -> int:
        """Removes the entries that `grant` adds for these arguments. Returns how many existed."""
        entries = _entries(principal, actions, topic, subscription, cluster, deny)
        request = pb.RevokeAccessRequest(entries=entries)
        return (await self._call(methods.REVOKE_ACCESS, request)).removed

    async def list_acls(self, principal: str = "") -> list[pb.AclEntry]:
        """Returns the entries of one principal, or of all. Those that deny have `deny` set."""
        pages = self._pages(methods.LIST_ACLS, pb.ListAclsRequest(principal=principal))
        entries = [found async for page in pages for found in (*page.entries, *page.denies)]
        return sorted(entries, key=lambda entry: entry.principal)

    async def set_quota(
        self,
        *,
        principal: str = "",
        namespace: str = "",
        produce_bytes_per_s: int | None = None,
        consume_bytes_per_s: int | None = None,
        connections_max: int | None = None,
        mqtt_sessions_max: int | None = None,
        partitions_max: int | None = None,
        stored_bytes_max: int | None = None,
    ) -> pb.Quota:
        """Changes limits of a principal or a namespace and returns all its limits. None keeps a
        limit and 0 removes it. The last two limits are for namespaces."""
        quota = pb.Quota(
            principal=principal,
            namespace=namespace,
            produce_bytes_per_s=produce_bytes_per_s,
            consume_bytes_per_s=consume_bytes_per_s,
            connections_max=connections_max,
            mqtt_sessions_max=mqtt_sessions_max,
            partitions_max=partitions_max,
            stored_bytes_max=stored_bytes_max,
        )
        return (await self._call(methods.SET_QUOTA, pb.SetQuotaRequest(quota=quota))).quota

    async def remove_quota(self, *, principal: str = "", namespace: str = "") -> None:
        """Removes all limits of a principal or a namespace."""
        quota = pb.Quota(principal=principal, namespace=namespace)
        if namespace:
            quota.partitions_max = quota.stored_bytes_max = 0
        else:
            quota.produce_bytes_per_s = quota.consume_bytes_per_s = quota.connections_max = 0
            quota.mqtt_sessions_max = 0
        await self._call(methods.SET_QUOTA, pb.SetQuotaRequest(quota=quota))

    async def list_quotas(self) -> list[pb.QuotaStatus]:
        """Returns the quotas of namespaces with their use, followed by those of principals."""
        pages = self._pages(methods.LIST_QUOTAS, pb.ListQuotasRequest())
        return [found async for page in pages for found in page.quotas]


def _entries(
    principal: str,
    actions: str | Sequence[str],
    topic: str,
    subscription: str,
    cluster: bool,
    deny: bool,
) -> list[pb.AclEntry]:
    names = [actions] if isinstance(actions, str) else list(actions)
    for name in names:
        if name not in ACTIONS:
            raise ValueError(f"an action is one of {', '.join(ACTIONS)}, not {name!r}")
    return [
        pb.AclEntry(
            principal=principal,
            action=ACTIONS[name],
            topic=topic,
            subscription=subscription,
            cluster=cluster,
            deny=deny,
        )
        for name in names
    ]
