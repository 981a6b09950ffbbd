"""Resolves the names in a request and authorizes it, before any service sees it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, TypeVar

from google.protobuf.message import Message

from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.auth.permissions import Action, Authorizer, Permission
from node.rpc.errors import RequestRefused, refused_of
from quorumq.channel import CallFailed

Q = TypeVar("Q", bound=Message)
R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class AccessRule:
    """States which permission a request needs, and which of its fields name the resource."""

    # None means that the field is resolved in the caller's namespace but needs no permission.
    action: Action | None
    # The dotted path of a string field, which may be repeated. None means the whole cluster.
    topic_field: str | None = "topic"
    subscription_field: str | None = None
    # An empty field normally means every topic. If it is optional, it means none.
    is_optional: bool = False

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

    def permissions(self, request: Message, context: RequestContext) -> Iterator[Permission]:
        """Yields the permissions that this rule requires for the request."""
        value = getattr(*_locate(request, self.topic_field)) if self.topic_field else ""
        if self.action is None or (self.is_optional and not value):
            return
        if not value:
            yield Permission(self.action)
            return
        subscription = getattr(request, self.subscription_field) if self.subscription_field else ""
        for name in [value] if isinstance(value, str) else value:
            yield Permission(self.action, context.qualify(name), subscription or None)


def _locate(message: Message, path: str) -> tuple[Message, str]:
    *parents, field = path.split(".")
    for parent in parents:
        message = getattr(message, parent)
    return message, field


class Admission:
    """Applies access rules to requests. Without an authorizer, every principal is admitted."""

    def __init__(self, authorizer: Authorizer | None) -> None:
        self._authorizer = authorizer

    def admit(self, request: Message, context: RequestContext, *rules: AccessRule) -> None:
        """Qualifies the request's names in place, and raises RequestRefused if it is denied."""
        for rule in rules:
            if context.namespace != DEFAULT_NAMESPACE:  # The services assume the default.
                rule.qualify(request, context)
            if self._authorizer is not None:
                for permission in rule.permissions(request, context):
                    self._authorizer(context.principal, permission)

    def unary(
        self,
        serve: Callable[[Q, RequestContext], Awaitable[R]],
        rule: AccessRule,
        *more: AccessRule,
    ) -> Callable[[Q, RequestContext], Coroutine[Any, Any, R]]:
        """Returns an API call that admits a request and then passes it to a service."""

        async def call(request: Q, context: RequestContext) -> R:
            with AS_REFUSALS:
                self.admit(request, context, rule, *more)
                return await serve(request, context)

        return call


class _AsRefusals:
    """Converts the exceptions of lower layers, so that adapters handle RequestRefused only."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # A broken connection is reported by the adapter's own `send`, and goes back to it as is.
        unchanged = (RequestRefused, ConnectionError, CallFailed)
        if isinstance(error, Exception) and not isinstance(error, unchanged):
            raise refused_of(error) from error


AS_REFUSALS = _AsRefusals()
