"""Serves /api/permissions. A permission stands for a user's ACL entries in one namespace.

RabbitMQ states a permission as three regular expressions. If the entries would not read back as
those, the expressions are also stored in a "note" on the user, which grants nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from node.api.admin.security import ALL_TOPICS
from node.api.provisioning.acl_order import includes
from node.base.rpc.errors import RequestRefused, bad_request
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing, users, vhosts
from node.protocols.http.rabbitmq.call import ManagementCall, missing, no_content
from node.protocols.http.rabbitmq.users import Account
from node.protocols.rabbitmq_json.access import (
    RIGHTS,
    TranslatedPermission,
    expressions_of,
    restricts_routing_keys,
    translate_permission,
)
from quorumq.v1.security_pb2 import AclEntry

EXPRESSION_LENGTH_MAX = 1_024


async def list_permissions(call: ManagementCall) -> JsonReply:
    return await listing.listed(call, await _items(call))


async def list_users_without(call: ManagementCall) -> JsonReply:
    accounts = await users.find_accounts(call)
    found = await call.convert(
        _size(accounts), lambda: [one for one in accounts if not users.permissions_of(one)]
    )
    return await listing.listed(call, await users.user_items(call, found))


async def get_permission(call: ManagementCall) -> JsonReply:
    items = await _items(call)
    if not items:
        raise _no_permission(call)
    return listing.single(call, items[0])


async def put_permission(call: ManagementCall) -> JsonReply:
    account, namespace = await _grantee(call)
    given = {right: _expression(call, right) for right in RIGHTS}
    permission = await call.convert(
        sum(expression.count("|") for expression in given.values()),
        lambda: translate_permission(account.name, namespace, **given),
    )
    if permission.gaps:  # ACL entries cannot express a part of it.
        problem, advice = permission.gaps[0]
        raise RequestRefused("BAD_REQUEST", f"{problem} {advice}")
    _refuse_wider_rights(account, permission)
    reads_back = permission.entries and expressions_of(permission.entries) == given
    note = () if reads_back else tuple(given.values())
    await call.api.security.set_user_note(account.name, namespace, note, call.context)
    current = users.permissions_of(account).get(namespace)
    await users.replace_rights(call, current or (), permission.entries)
    return no_content(is_created=current is None)


async def delete_permission(call: ManagementCall) -> JsonReply:
    (account,) = await users.require_accounts(call)
    namespace = vhosts.own_namespace(call.path["vhost"])
    current = users.permissions_of(account).get(namespace)
    if current is None:
        raise _no_permission(call)
    await call.api.security.set_user_note(account.name, namespace, (), call.context)
    await users.replace_rights(call, current, ())
    return no_content()


async def put_topic_permission(call: ManagementCall) -> JsonReply:
    """Accepts one that allows every key. That equals having none, so nothing is stored."""
    await _grantee(call)
    expressions = _expression(call, "write"), _expression(call, "read")
    if any(map(restricts_routing_keys, expressions)):
        text = "rights cannot depend on the routing key; use separate exchanges"
        raise RequestRefused("BAD_REQUEST", text)
    return no_content(is_created=True)


async def no_topic_permission(_call: ManagementCall) -> JsonReply:
    raise missing("topic permissions are not stored")


async def _grantee(call: ManagementCall) -> tuple[Account, str]:
    """Returns the user and the namespace of a permission that is being set."""
    accounts = await users.find_accounts(call)
    namespace = vhosts.own_namespace(call.path["vhost"])
    if not (accounts and await vhosts.find_hosts(call)):
        raise RequestRefused("BAD_REQUEST", "vhost_or_user_not_found")
    return accounts[0], namespace


def _expression(call: ManagementCall, right: str) -> str:
    if right not in call.exchange.body:
        raise bad_request(right, "is required, but may be empty")
    expression = call.text(right)
    if len(expression) > EXPRESSION_LENGTH_MAX:
        raise bad_request(right, f"has more than {EXPRESSION_LENGTH_MAX} characters")
    return expression


def _refuse_wider_rights(account: Account, permission: TranslatedPermission) -> None:
    """A permission must not appear to restrict a user who may use all namespaces."""
    for entry in account.entries:
        if entry.cluster or entry.topic == ALL_TOPICS:
            in_namespace = AclEntry(action=entry.action, topic=f"{permission.namespace}/*")
            is_rabbitmq_right = any(expressions_of([in_namespace]).values())
            if is_rabbitmq_right and not any(
                includes(one, in_namespace) for one in permission.entries
            ):
                text = (
                    f"{account.name} has wider rights in all virtual hosts; first remove its tag"
                    f" administrator, or its ACL entries on the cluster and on {ALL_TOPICS}"
                )
                raise RequestRefused("BAD_REQUEST", text)


async def _items(call: ManagementCall) -> list[JsonObject]:
    accounts = await users.require_accounts(call)
    if call.namespace:
        await vhosts.require_hosts(call)
    return await call.convert(
        _size(accounts),
        lambda: [item for one in accounts for item in _permission_items(one, call.namespace)],
    )


def _permission_items(account: Account, only: str) -> Iterator[JsonObject]:
    """Yields the user's permission in the namespace `only`, or in all if that is empty."""
    for namespace, entries in users.permissions_of(account).items():
        if only in ("", namespace):
            given = dict(zip(RIGHTS, account.notes.get(namespace, ()), strict=False))
            noted = translate_permission(account.name, namespace, **given).entries
            is_note_current = _encoded(noted) == _encoded(entries)
            shown = given if is_note_current else expressions_of(entries)
            yield {"user": account.name, "vhost": vhost_of(namespace), **shown}


def _encoded(entries: Sequence[AclEntry]) -> set[bytes]:
    return {entry.SerializeToString() for entry in entries}


def _size(accounts: Sequence[Account]) -> int:
    """Estimates the work of converting the accounts, in items."""
    return sum(1 + len(one.entries) + len(one.notes) for one in accounts)


def _no_permission(call: ManagementCall) -> RequestRefused:
    return missing(f"'{call.path['user']}' has no permission in vhost '{call.path['vhost']}'")
