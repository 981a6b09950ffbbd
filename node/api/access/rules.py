"""Defines how a call states the permissions that its request needs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.replicated.directory import SUBSCRIPTION

# A rule returns the permissions that a request needs, or raises RequestRefused to deny it.
Rule = Callable[[Any, RequestContext], Iterable[Permission]]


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
    via_subscription: bool = False  # See Permission.
    is_for_sending: bool = False  # See Permission.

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
            yield Permission(self.action)
            return
        subscription = getattr(request, self.subscription_field) if self.subscription_field else ""
        for name in [value] if isinstance(value, str) else value:
            topic = context.qualify(name)
            yield Permission(
                self.action, topic, subscription or None, self.via_subscription, self.is_for_sending
            )


ADMIN_CLUSTER = AccessRule(Action.ADMIN, None)
DESCRIBE_CLUSTER = AccessRule(Action.DESCRIBE, None)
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
    """Does not reveal what stands behind a name, unless the caller may describe that."""
    if permission.alias and not context.may_list(permission.topic, permission.subscription):
        subscription = permission.subscription and SUBSCRIPTION
        permission = Permission(permission.action, permission.alias, subscription)
    return denied(f"{context.principal.name} lacks the right {permission}")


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
    *parents, field = path.split(".")
    for parent in parents:
        message = getattr(message, parent)
    return message, field
