"""Describes who makes a request and which permission the request needs."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from node.store.metadata.security.model import Action as Action

ROOT_NAME = "root"
ALL_TOPICS = "*/*"
ALL_SUBSCRIPTIONS = "*"  # Only a permission can name this.
_CONTROLS_AND_SURROGATES = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class AuthMethod(StrEnum):
    """States how a principal proved its identity."""

    NONE = "none"
    PASSWORD = "password"
    TOKEN = "token"
    ACCESS_KEY = "access key"
    CERTIFICATE = "certificate"
    OIDC = "oidc"
    LDAP = "ldap"
    HTTP = "http"
    ROOT_TOKEN = "root token"


# With these methods, a provider outside the cluster has checked the password.
PROVIDER_METHODS = (AuthMethod.LDAP, AuthMethod.HTTP)


@dataclass(frozen=True, slots=True)
class Principal:
    """Identifies a caller, together with what must stay valid for its calls to continue."""

    name: str
    method: AuthMethod = AuthMethod.NONE
    groups: tuple[str, ...] = ()
    expires_at_ms: int = 0  # 0 means never
    # The user's row, which distinguishes it from a later user of the same name.
    user_number: int = 0
    # Depending on the method, this is the id of a password or token, or of a key or its digest.
    proof: str = field(default="", repr=False)
    # What the OIDC issuer calls the person. It is only shown, and grants nothing.
    display_name: str = ""

    @property
    def is_unrestricted(self) -> bool:
        """Returns whether ACLs and quotas are bypassed. Anonymous callers are rejected earlier
        if the node requires authentication."""
        return self.method is AuthMethod.NONE or self.method is AuthMethod.ROOT_TOKEN

    @property
    def restricted_name(self) -> str:
        """Returns the name under which `Slots` count the principal."""
        return "" if self.is_unrestricted else self.name


ANONYMOUS = Principal("anonymous")


def is_provider_group(name: str, providers: tuple[str, ...]) -> bool:
    """Returns whether a group is named `PROVIDER:NAME`. URLs are not, as JWTs use them."""
    provider, colon, rest = name.partition(":")
    return bool(colon) and provider in providers and not rest.startswith("//")


def is_garbled(name: str) -> bool:
    """Returns whether a group's name was damaged on its way, so that the real one is unknown."""
    return _CONTROLS_AND_SURROGATES.search(name) is not None


class Channel(NamedTuple):
    """Names an MQTT topic or topic filter, or a Redis channel or glob as Latin-1 text."""

    prefix: str  # of the ACL entries on its kind
    namespace: str
    name: str
    is_glob: bool
    client_id: str  # of the caller
    is_shared: bool = False  # What a member may not receive would be lost to the other members.
    queue: str = ""  # the topic of the session or the share that has stored the message


@dataclass(frozen=True, slots=True)
class Permission:
    """Allows an action on a subscription, on a topic or, if `topic` is None, on the cluster.

    Topic names include their namespace. With `via_subscription`, a right on any one subscription
    of the topic suffices. `is_for_sending` marks what a producer needs to send a message to the
    topic by its name, which a responder may do to the server-named queue of another principal.
    With `is_temporary`, the caller has found the name to be a temporary destination of ActiveMQ,
    which is open to all users of its namespace. A topic or an exchange can have the same name.
    With `transactional_id` or `channel`, that is the resource, and `topic` is None.
    `alias` is the key of the queue that the caller named, if that was resolved to `topic`.

    The last two fields matter only to deny entries. `effects` are what the request amounts to:
    they need not be allowed, but must not be denied. Without them, `admin` on a topic amounts to
    every action on it. `exchange` has the namespace and the name of an exchange to which the broker
    will forward messages for the caller, so nothing behind it may be denied either.
    """

    action: Action
    topic: str | None = None
    subscription: str | None = None
    via_subscription: bool = False
    is_for_sending: bool = False
    transactional_id: str | None = None
    is_temporary: bool = False
    alias: str = field(default="", compare=False)
    effects: tuple[Permission, ...] = ()
    exchange: tuple[str, str] | None = None
    channel: Channel | None = None

    def __str__(self) -> str:
        resource = "the cluster" if self.topic is None else f"topic {self.topic[:401]}"
        if self.subscription is not None:
            resource = f"subscription {self.subscription[:200]} of {resource}"
        if self.transactional_id is not None:
            resource = f"transactional id {self.transactional_id[:401]}"
        if (channel := self.channel) is not None:
            resource = f"{channel.prefix}{channel.namespace}/{channel.name[:401]}"
        return f"'{self.action.name.lower()}' on {resource}"
