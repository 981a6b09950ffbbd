"""Carries what the broker needs to know about the caller of a request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from node.api.admin.connections.activity import ClientActivity
from node.api.auth.credentials import Credentials, Origin
from node.api.auth.permissions import (
    ALL_SUBSCRIPTIONS,
    ALL_TOPICS,
    ANONYMOUS,
    Action,
    Permission,
    Principal,
)
from node.base.rpc.errors import RequestRefused, bad_request
from node.store.metadata.topics.model import is_short_name, namespace_of
from node.store.metadata.topics.names import escape

if TYPE_CHECKING:  # The command line builds contexts too, and needs no authorizer.
    from node.api.auth.authorizer import Authorizer

DEFAULT_NAMESPACE = "default"


def _no_credentials() -> None:
    return None


@dataclass(slots=True)
class RequestContext:
    """Accompanies every API call. Services see it as a `node.base.rpc.call.Call`.

    The first call that is given a context authenticates it and sets `principal`. An adapter whose
    clients log in once per connection passes that principal to later calls.
    """

    principal: Principal = ANONYMOUS
    # Topic and producer names without a namespace are resolved in this one.
    namespace: str = DEFAULT_NAMESPACE
    # The event loop's time at which the caller stops waiting. Without it, HOLD_S applies.
    deadline: float | None = None
    # These are functions because they have a cost that a node without authentication avoids.
    origin: Callable[[], Origin] = Origin
    credentials: Callable[[], Credentials | None] = _no_credentials
    # Admission sets these two if the principal's rights are restricted.
    authorizer: Authorizer | None = None
    restricted_user: str = ""
    # Calls record their traffic and consumers here. All calls of a connection share one.
    client: ClientActivity = field(default_factory=ClientActivity)
    is_call: bool = False  # The request counts toward `calls_max`.
    is_browser_session: bool = False  # The caller has presented a cookie, not its credentials.
    # Makes the call a dry run. It must pass these rights too, and then raises TrialPassed.
    trial: Authorizer | None = None
    # The RPC that previews the call. The call then returns its PolicyImpact, and changes nothing.
    preview: str = ""

    def time_remaining(self) -> float | None:
        """Returns the seconds until the deadline, or None if there is none."""
        if self.deadline is None:
            return None
        return max(0.0, self.deadline - asyncio.get_running_loop().time())

    def client_host(self) -> str:
        return self.origin().host

    def qualify(self, name: str) -> str:
        """Returns a name with its namespace. An empty name stays empty."""
        return f"{self.namespace}/{name}" if name and "/" not in name else name

    def resolve_namespace(self, requested: str) -> str:
        """Returns the namespace that a request names, or else the caller's."""
        namespace = requested or self.namespace
        if not is_short_name(namespace):
            text = f"{namespace[:200]!r} is not a namespace: 1 to 200 characters of A-Za-z0-9._-"
            raise RequestRefused("BAD_NAME", text)
        return namespace

    def resolve_namespace_with_topic(self, requested: str, topic: str, topic_field: str) -> str:
        """Like `resolve_namespace`, for a request whose topic may name the namespace too."""
        named = namespace_of(topic) if "/" in topic else ""
        if named and requested not in ("", named):
            raise bad_request(topic_field, f"is not in namespace {requested[:200]}")
        return self.resolve_namespace(requested or named)

    def queue_key(self, name: str, namespace: str = "") -> str:
        """Returns the name under which the catalog and ACL entries know a client's queue."""
        namespace = self.resolve_namespace(namespace) if namespace else self.namespace
        return f"{namespace}/{escape(name)}"

    def has(self, permission: Permission) -> bool:
        return self.authorizer is None or self.authorizer.allows(self.principal, permission)

    def is_denied(self, permission: Permission) -> bool:
        """Returns whether a deny entry applies. `has` checks this too."""
        return self.authorizer is not None and self.authorizer.denies(self.principal, permission)

    def is_denied_group(self, action: Action, key: str) -> bool:
        """Returns whether a deny entry applies to the consumer group with this escaped name."""
        authorizer = self.authorizer
        return authorizer is not None and authorizer.denies_group(self.principal, action, key)

    def may_list_all(self) -> bool:
        """Returns whether a listing of the whole cluster needs no filter."""
        return self.may_list(None) and self.may_list(ALL_TOPICS, ALL_SUBSCRIPTIONS)

    def may_list(self, topic: str | None, subscription: str | None = None) -> bool:
        """Returns whether the caller may describe a subscription, a topic, or for None the cluster.
        A right on any one subscription makes its topic visible."""
        return self.authorizer is None or self.has(
            Permission(Action.DESCRIBE, topic, subscription, via_subscription=subscription is None)
        )
