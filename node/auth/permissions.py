"""Describes who makes a request and which permission the request needs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum


@dataclass(frozen=True, slots=True)
class Principal:
    """Identifies a caller, as established by a protocol adapter."""

    name: str


ANONYMOUS = Principal("anonymous")


class Action(StrEnum):
    """Classifies requests for authorization."""

    PRODUCE = "produce"
    CONSUME = "consume"
    DESCRIBE = "describe"
    ADMIN = "admin"


@dataclass(frozen=True, slots=True)
class Permission:
    """Allows an action on a subscription, on a topic or, if `topic` is None, on the cluster.

    Topic names include their namespace.
    """

    action: Action
    topic: str | None = None
    subscription: str | None = None


# An authorizer raises RequestRefused if the principal lacks the permission.
Authorizer = Callable[[Principal, Permission], None]
