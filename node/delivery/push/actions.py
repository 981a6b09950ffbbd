"""Translates what a consumer does with a message into what the queue's leader is asked to do."""

from __future__ import annotations

from enum import IntEnum, auto
from typing import NamedTuple

from node.delivery.push.source import DELIVERY_FAILED, Disposition

_REASON_BYTES_MAX = 1_000


class ActionKind(IntEnum):
    ACKNOWLEDGE = auto()
    RELEASE = auto()  # The record returns to the queue, and counts as delivered.
    FAIL = auto()  # It also counts as a failed attempt.
    RETURN = auto()  # It returns to the queue as undelivered, since no client saw it.
    REJECT = auto()  # It is dead-lettered or dropped.


class Action(NamedTuple):
    """Describes a settlement. Neighbouring records with equal actions are settled as one range."""

    kind: ActionKind
    reason: str = ""  # of a rejection
    headers: bytes = b""  # a serialized Record with headers for the dead letter of a rejection
    delay_ms: int = 0  # of a release; 0 leaves the delay to the queue


ACTIONS = {
    Disposition.ACKNOWLEDGE: Action(ActionKind.ACKNOWLEDGE),
    Disposition.REQUEUE: Action(ActionKind.RELEASE),
    Disposition.RETURN: Action(ActionKind.RETURN),
    Disposition.REJECT: Action(ActionKind.REJECT),
}


def detailed_action(disposition: Disposition, reason: str, headers: bytes) -> Action:
    """Works like `ACTIONS` for a settlement that has a reason or headers."""
    if disposition is Disposition.REJECT:
        reason = reason.encode(errors="replace")[:_REASON_BYTES_MAX].decode(errors="ignore")
        return Action(ActionKind.REJECT, reason, headers)
    if disposition is Disposition.REQUEUE and reason == DELIVERY_FAILED:
        return Action(ActionKind.FAIL)
    return ACTIONS[disposition]
