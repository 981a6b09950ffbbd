"""Defines how a call states the permissions that its request needs.

Each API call lists its rules, and Admission checks the permissions that they return.

A permission can have *effects*: other permissions that the request amounts to. The caller need not
hold them, but a deny entry on one refuses the request. For example, a backup needs `admin` on the
cluster, and amounts to `consume` on every topic.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from google.protobuf.message import Message

from node.api.auth.permissions import ALL_TOPICS, Action, Permission
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.replicated.directory import SUBSCRIPTION
from quorumq.v1 import messaging_pb2 as pb

# A rule returns the permissions that a request needs, or raises RequestRefused to deny it.
Rule = Callable[[Any, RequestContext], Iterable[Permission]]

_OWNER_PREFIX = re.compile(r"~[0-9a-f]{24}~")  # of a session id; see `own_session`


@dataclass(frozen=True, slots=True)
class AccessRule:
    """Requires an action on the resource that fields of the request name."""

    # None means that the field is resolved in the caller's namespace but needs no permission.
    action: Action | None
    # The dotted path of a string field, which may be repeated. None means the whole cluster.
    topic_field: str | None = "topic"
    subscription_field: str | None = None
    # An empty field normally means every topic. If it is optional, it means none.
    is_optional: bool = False
    via_subscription: bool = False  # A right on any subscription of the topic suffices.
    is_for_sending: bool = False  # The request sends to the topic, which may be a reply queue.
    # The `effects` of the permission are these actions on the same resource, or on every topic.
    amounts_to: tuple[Action, ...] = ()

    def qualify(self, request: Message, context: RequestContext) -> None:
        """Adds the caller's namespace to the names in the request."""
        if self.topic_field is None:
            return
        parent, field = _locate(request, self.topic_field)
        value = getattr(parent, field)
        if not isinstance(value, str):
            value[:] = [context.qualify(name) for name in value]
        elif value:
            setattr(parent, field, context.qualify(value))

    def __call__(self, request: Message, context: RequestContext) -> Iterator[Permission]:
        value = getattr(*_locate(request, self.topic_field)) if self.topic_field else ""
        if self.action is None or (self.is_optional and not value):
            return
        if not value:
            yield on_cluster(self.action, *self.amounts_to)
            return
        subscription = getattr(request, self.subscription_field) if self.subscription_field else ""
        names = [value] if isinstance(value, str) else value
        for name in names:
            topic = context.qualify(name)
            right = Permission(
                self.action, topic, subscription or None, self.via_subscription, self.is_for_sending
            )
            yield amounting_to(right, *self.amounts_to) if self.amounts_to else right


def amounting_to(right: Permission, *actions: Action) -> Permission:
    """Narrows `admin` on a topic, so that deny entries of other actions do not refuse it."""
    return replace(right, effects=tuple(replace(right, action=one) for one in actions))


def on_cluster(action: Action, *on_every_topic: Action) -> Permission:
    """Returns a right on the cluster, for a request that may do the other actions to any topic."""
    return Permission(action, effects=tuple(Permission(one, ALL_TOPICS) for one in on_every_topic))


def admin_or(*actions: Action) -> Rule:
    """Returns a rule that requires `admin` on the cluster, or one of these actions on it."""
    rights = [Permission(action) for action in actions]

    def rule(_request: object, context: RequestContext) -> list[Permission]:
        for right in rights:
            if context.has(right):
                return [right]
        return [Permission(Action.ADMIN)]

    return rule


ADMIN_CLUSTER = AccessRule(Action.ADMIN, None)
DESCRIBE_CLUSTER = AccessRule(Action.DESCRIBE, None)
ALTER_CLUSTER = admin_or(Action.ALTER)
# Backups and mirrors move the records of all topics.
EXPORT_ALL = AccessRule(Action.ADMIN, None, amounts_to=(Action.DESCRIBE, Action.CONSUME))
EXPORT_CATALOG = AccessRule(Action.ADMIN, None, amounts_to=(Action.DESCRIBE,))
IMPORT_ALL = AccessRule(Action.ADMIN, None, amounts_to=(Action.CREATE, Action.PRODUCE))
CREATE_TOPIC = AccessRule(Action.CREATE, "name")
DELETE_TOPIC = AccessRule(Action.DELETE, "name")
DESCRIBE_OFFSETS = AccessRule(Action.DESCRIBE, via_subscription=True)
DESCRIBE_SUBSCRIPTION = AccessRule(Action.DESCRIBE, "topic", "subscription")
PRODUCE = AccessRule(Action.PRODUCE, is_for_sending=True)
READ_TOPIC = AccessRule(Action.CONSUME)
CONSUME = AccessRule(Action.CONSUME, "topic", "subscription")
# Any authenticated caller passes. Listings with this rule are filtered by `may_list`.
AUTHENTICATED = AccessRule(None, None)


def denied(message: str) -> RequestRefused:
    return RequestRefused("PERMISSION_DENIED", message)


def missing_right(context: RequestContext, permission: Permission) -> RequestRefused:
    """Returns the error for a permission that the caller lacks. The message names the topic behind
    a queue only if the caller may describe that topic."""
    if permission.alias and not context.may_list(permission.topic, permission.subscription):
        subscription = permission.subscription and SUBSCRIPTION
        permission = Permission(permission.action, permission.alias, subscription)
    text = f"{context.principal.name} lacks the right {permission}"
    if permission.exchange:
        # A caller without a right on an exchange must not learn where it leads.
        on_exchange_alone = replace(permission, exchange=None)
        if not context.has(on_exchange_alone):
            permission = on_exchange_alone
    return denied(text + _denial_cause(context, permission))


def _denial_cause(context: RequestContext, permission: Permission) -> str:
    """Returns the clause that blames a deny entry, or "" if the caller is not to learn of one.

    A deny entry on a topic also covers the queues to which its messages are routed.
    `without_routes` decides as if it did not.
    """
    authorizer = context.authorizer
    if authorizer is None or not context.is_denied(permission):
        return ""
    # Which entries apply can depend on whether a name exists. Only a grant entitles to know that.
    if not authorizer.without_denies.allows(context.principal, permission):
        return ""
    if authorizer.denies_routed(context.principal, permission):
        if authorizer.without_routes.allows(context.principal, permission):
            return (
                ", because of a deny entry on messages that are or were routed to it"
                " or dead-lettered there; a grant of 'consume' on its exact name exempts it"
            )
        # To a caller that lacks the right anyway, a route would reveal that the name exists.
        if not authorizer.without_routes.denies(context.principal, permission):
            return ""
    return ", because of a deny entry"


def require(context: RequestContext, permissions: Iterable[Permission]) -> None:
    """Checks the rights that depend on catalog rows, which may have changed since admission."""
    for permission in permissions:
        if not context.has(permission):
            raise missing_right(context, permission)


def receipt_rule(request: Message, context: RequestContext) -> Iterator[Permission]:
    """Works like `CONSUME`, but its denial does not reveal whose receipts these are."""
    for permission in CONSUME(request, context):
        if not context.has(permission):
            name = context.principal.name
            raise denied(f"{name} lacks the right 'consume' on the subscription of these receipts")
        yield permission


def _locate(message: Message, path: str) -> tuple[Message, str]:
    """Returns the innermost message of a dotted path, and the name of the field in it."""
    *parents, field = path.split(".")
    for parent in parents:
        message = getattr(message, parent)
    return message, field


def own_session(request: pb.OpenSession | pb.PullRequest, context: RequestContext) -> tuple[()]:
    """Acts as a rule that adds the caller's prefix to the session id, and denies any other.

    The prefix needs no replicated state, so it holds on every node and after a failover.
    """
    prefix = f"~{hashlib.sha256(context.principal.name.encode()).hexdigest()[:24]}~"
    if not request.session_id.startswith(prefix):
        if _OWNER_PREFIX.match(request.session_id):
            raise denied("the session belongs to another principal")
        request.session_id = prefix + (request.session_id or secrets.token_hex(16))
    return ()
