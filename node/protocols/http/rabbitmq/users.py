"""Serves /api/users.

ACL entries alone decide what a user may do. RabbitMQ's tags and permissions are also stored as they
were given, in "notes" on the user. A note is shown only while it still translates to the entries.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from node.api.admin.security import ALL_TOPICS
from node.api.auth.messages import PASSWORD_BYTES_MAX, PASSWORD_BYTES_MIN
from node.api.provisioning.acl_order import includes, ordered_steps
from node.base.rpc.errors import RequestRefused, bad_request, ignoring
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq import listing
from node.protocols.http.rabbitmq.call import (
    ManagementCall,
    missing,
    no_content,
    refusal_of,
    tags_of,
)
from node.protocols.http.rabbitmq.local_client import LocalClient
from node.protocols.rabbitmq_json.access import UnusablePassword, password_hash_of
from node.protocols.rabbitmq_json.items import Definition
from node.v1.provisioning_pb2 import ComparePasswordRequest
from quorumq.errors import QuorumqError
from quorumq.v1 import security_pb2 as pb

TAGS_NOTE = ""  # the key of the note with the tags; that of a permission is its namespace
LIMITS_ADVICE = "`quorumq quota set --principal` limits a user's connections to each node"
# The tags that stand for a right on the cluster. Other tags are only stored.
_CLUSTER_RIGHTS = {"administrator": pb.ACL_ACTION_ADMIN, "monitoring": pb.ACL_ACTION_DESCRIBE}
# A tool that sends back the user that it has read must not remove the password.
_HIDDEN_HASH = "*"


class Account(NamedTuple):
    name: str
    notes: Mapping[str, Sequence[str]]
    entries: Sequence[pb.AclEntry]  # without deny entries


async def find_accounts(call: ManagementCall) -> list[Account]:
    """Returns the user in the path, or all if the path has none. Needs `admin` on the cluster."""
    security = call.api.security
    name = call.path.get("user", "")
    notes = await security.user_notes(call.context, name)
    entries = defaultdict(list)
    async for page in call.pages(security.list_acls, pb.ListAclsRequest(principal=name)):
        for entry in page.entries:
            entries[entry.principal].append(entry)
    return [Account(user, own, entries[user]) for user, own in notes.items()]


async def require_accounts(call: ManagementCall) -> list[Account]:
    """Works like `find_accounts`, but refuses a path with an unknown user."""
    found = await find_accounts(call)
    if "user" in call.path and not found:
        raise missing(f"there is no user '{call.path['user']}'")
    return found


def permissions_of(account: Account) -> dict[str, list[pb.AclEntry]]:
    """Returns the entries by namespace. A permission that allows nothing has only its note."""
    by_namespace = defaultdict[str, list[pb.AclEntry]](list)
    by_namespace.update((key, []) for key in account.notes if key != TAGS_NOTE)
    for entry in account.entries:
        # This excludes the cluster, all namespaces, and consumer groups and transactional ids.
        is_in_namespace = entry.topic not in ("", ALL_TOPICS) and ":" not in entry.topic
        if is_in_namespace:
            namespace, _, _ = entry.topic.partition("/")
            by_namespace[namespace].append(entry)
    return by_namespace


async def replace_rights(
    call: ManagementCall, current: Iterable[pb.AclEntry], wanted: Collection[pb.AclEntry]
) -> None:
    calls = LocalClient(call.api, call.context).security
    try:
        for step in ordered_steps(current, wanted):
            await step.run(calls)
    except QuorumqError as error:
        raise refusal_of(error) from None


async def list_users(call: ManagementCall) -> JsonReply:
    return await listing.listed(call, await user_items(call, await find_accounts(call)))


async def get_user(call: ManagementCall) -> JsonReply:
    (item,) = await user_items(call, await require_accounts(call))
    return listing.single(call, item)


async def put_user(call: ManagementCall) -> JsonReply:
    """Revokes rights, then changes the password, then grants rights. So neither password ever has
    rights that were meant only for the other."""
    security = call.api.security
    name = call.path["user"]
    existing = await find_accounts(call)
    tags = _given_tags(call)
    password_change = await _password_change(call, is_new=not existing)
    old_rights = [entry for account in existing for entry in _entries_of_tags(account)]
    actions = [action for tag, action in _CLUSTER_RIGHTS.items() if tag in tags]
    new_rights = [pb.AclEntry(principal=name, action=action, cluster=True) for action in actions]
    if existing:
        _check_new_tags(call, existing[0], tags)
    if not existing:
        with ignoring("ALREADY_EXISTS"):
            await security.create_user(pb.CreateUserRequest(name=name), call.context)
    await security.set_user_note(name, TAGS_NOTE, tags, call.context)
    common_rights = [
        entry for entry in new_rights if any(includes(one, entry) for one in old_rights)
    ]
    await replace_rights(call, old_rights, common_rights)
    if password_change is not None:
        # The Topology Operator salts an unchanged password anew whenever it reconciles.
        is_hashed = not call.exchange.body.get("password")
        alter = security.replace_hash if is_hashed else security.alter_user
        await alter(password_change, call.context)
    await replace_rights(call, common_rights, new_rights)
    return no_content(is_created=not existing)


async def delete_user(call: ManagementCall) -> JsonReply:
    await require_accounts(call)
    if call.path["user"] == call.context.principal.name:
        raise bad_request("name", "a user cannot delete itself")
    await call.api.security.delete_user(pb.DeleteUserRequest(name=call.path["user"]), call.context)
    return no_content()


def _given_tags(call: ManagementCall) -> list[str]:
    body = call.exchange.body
    if "tags" not in body:
        raise bad_request("tags", "is required, but may be empty")
    if body.get("limits"):
        raise bad_request("limits", f"are not supported; {LIMITS_ADVICE}")
    if body.get("permissions"):
        raise bad_request("permissions", "must be set through /api/permissions")
    tags = tags_of(body["tags"])
    if "impersonator" in tags:
        raise bad_request("tags", "impersonator is not supported")
    return tags


def _check_new_tags(call: ManagementCall, account: Account, tags: list[str]) -> None:
    is_caller = call.path["user"] == call.context.principal.name
    if is_caller and "administrator" not in tags:
        raise bad_request("tags", "a user cannot remove its own tag administrator")
    if "administrator" in tags and "administrator" not in _shown_tags(account):
        _refuse_narrower_permissions(account)


def _refuse_narrower_permissions(account: Account) -> None:
    """A permission would still appear to restrict the user after it became an administrator."""
    for namespace, entries in permissions_of(account).items():
        everything = pb.AclEntry(action=pb.ACL_ACTION_ADMIN, topic=f"{namespace}/*")
        if not any(includes(one, everything) for one in entries):
            text = (
                f"administrator gives wider rights than {account.name} has in vhost"
                f" '{vhost_of(namespace)}'; first delete that permission, or set its patterns to .*"
            )
            raise bad_request("tags", text)


async def _password_change(call: ManagementCall, *, is_new: bool) -> pb.AlterUserRequest | None:
    """Returns None for the present password, because setting it would end the user's connections.

    As in RabbitMQ, a request without a password removes it.
    """
    name = call.path["user"]
    fields = ("password", "password_hash", "hashing_algorithm")
    given = {
        field: call.text(field) for field in fields if call.exchange.body.get(field) is not None
    }
    password = given.get("password", "")
    if given.get("password_hash") == _HIDDEN_HASH and not is_new:
        del given["password_hash"]
        if not password:
            return None
    if password and given.get("password_hash"):
        raise bad_request("password_hash", "excludes password")
    if len(password.encode()) > PASSWORD_BYTES_MAX:
        raise bad_request("password", f"has more than {PASSWORD_BYTES_MAX} bytes")
    if password and not is_new:
        comparison = ComparePasswordRequest(name=name, password=password)
        if (await call.api.provisioning.compare_password(comparison, call.context)).matches:
            return None
    if len(password.encode()) >= PASSWORD_BYTES_MIN:
        return pb.AlterUserRequest(name=name, password=password)
    return _change_by_hash(name, given)


def _change_by_hash(name: str, given: JsonObject) -> pb.AlterUserRequest:
    """Sets a given hash, or that of a password which is too short for AlterUser, as an import of
    definitions does. With neither, the request removes the password."""
    try:
        hashed = password_hash_of(name, Definition("", "", given))
    except UnusablePassword as error:
        raise RequestRefused("BAD_REQUEST", str(error)) from None
    return pb.AlterUserRequest(name=name, password=None if hashed else "", password_hash=hashed)


async def user_items(call: ManagementCall, accounts: Sequence[Account]) -> list[JsonObject]:
    def item_of(account: Account) -> JsonObject:
        return {
            "name": account.name,
            "password_hash": _HIDDEN_HASH,
            "hashing_algorithm": "rabbit_password_hashing_sha256",
            "tags": _shown_tags(account),
            "limits": {},
        }

    return await call.convert(len(accounts), lambda: [*map(item_of, accounts)])


def _entries_of_tags(account: Account) -> list[pb.AclEntry]:
    return [
        one for one in account.entries if one.cluster and one.action in _CLUSTER_RIGHTS.values()
    ]


def _shown_tags(account: Account) -> list[str]:
    """Returns the stored tags, corrected by the rights that the user now has on the cluster."""
    actions = {entry.action for entry in _entries_of_tags(account)}
    held = [tag for tag, action in _CLUSTER_RIGHTS.items() if action in actions]
    given = account.notes.get(TAGS_NOTE, ())
    tags = [tag for tag in given if tag in held or tag not in _CLUSTER_RIGHTS]
    return tags + [tag for tag in held if tag not in tags]
