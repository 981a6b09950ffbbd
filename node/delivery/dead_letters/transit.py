"""Remembers what the destinations have done with dead letters that are still in their queue.

A letter's index is its number less that of the oldest letter of its series. In all `bits`, bit n
stands for the letter at index n.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from node.base.rpc.errors import RequestRefused


class DestinationKey(NamedTuple):
    """Identifies a topic or an exclusive queue. With an `addressee`, only that subscription of the
    topic receives the letters."""

    storage_id: str
    addressee: str = ""


class Outcome(NamedTuple):
    """Holds the bits of the letters that a destination has `stored`, of those that are `dropped`,
    and of those that are `waiting` for another attempt because of the `obstacle`."""

    stored: int = 0
    dropped: int = 0
    waiting: int = 0
    obstacle: RequestRefused | None = None


@dataclass(slots=True)
class Transit:
    """The state of one series of dead letters across attempts, which keeps a destination from being
    asked twice. It is not replicated, since a partition also recognizes a repeat by its number."""

    first_number: int = 0  # of the letter at index 0
    stored: int = 0  # the letters that some destination has stored
    gone: int = 0  # letters that are known to have left their queue
    # The letters that each destination has stored, or refused for good.
    answered: dict[DestinationKey, int] = field(default_factory=dict)
    # These destinations get no later letters, which would overtake those that wait.
    obstacles: dict[DestinationKey, RequestRefused] = field(default_factory=dict)

    # Where the waiting letters go, so that a retry need not read those that cannot move. This is
    # valid only while the routes are unchanged.
    routes: dict[DestinationKey, int] = field(default_factory=dict)
    unroutable: int = 0
    no_route: RequestRefused | None = None  # the obstacle of the unroutable letters

    def forget_below(self, number: int) -> None:
        gone = number - self.first_number
        self.first_number = number
        self.stored >>= gone
        self.gone >>= gone
        self.unroutable >>= gone
        self.answered = _shifted(self.answered, gone)
        self.routes = _shifted(self.routes, gone)

    def forget_routes(self, letters: int = -1) -> None:
        """Forgets where these letters go, by default all."""
        self.routes = {key: rest for key, bits in self.routes.items() if (rest := bits & ~letters)}
        self.unroutable &= ~letters

    def split_waiting(self) -> tuple[int, int]:
        """Returns the letters with a known route that cannot move now, and those that may."""
        blocked = self.unroutable
        movable = 0
        for key, bits in self.routes.items():
            if key in self.obstacles:
                blocked |= self.unanswered(key, bits)
            else:
                movable |= self.unanswered(key, bits)
        return blocked & ~movable, movable

    def maybe_stored(self) -> int:
        """Returns the letters that a destination has stored, or that went to one which failed."""
        letters = self.stored
        for key, refused in self.obstacles.items():
            if refused.reason != "QUOTA":
                letters |= self.routes.get(key, 0)
        return letters

    def unanswered(self, key: DestinationKey, bits: int) -> int:
        return bits & ~self.answered.get(key, 0)

    def note_stored(self, key: DestinationKey, bits: int) -> None:
        self.stored |= bits
        self.note_answered(key, bits)

    def note_attempt(self, key: DestinationKey, attempt: Transit) -> None:
        """Counts the results of a separate plan as those of one destination."""
        self.note_stored(key, attempt.stored)
        for obstacle in attempt.obstacles.values():
            self.obstacles[key] = obstacle

    def note_answered(self, key: DestinationKey, bits: int) -> None:
        self.answered[key] = self.answered.get(key, 0) | bits


def _shifted(letters: dict[DestinationKey, int], count: int) -> dict[DestinationKey, int]:
    return {key: bits >> count for key, bits in letters.items() if bits >> count}


def wait_reason(refused: RequestRefused) -> str:
    """Returns why dead letters wait, for a queue's description. It names no destination, because
    the reader may have no right to that."""
    match refused.reason:
        case "OPERATION_CONFLICT":
            return refused.error.message
        case "TOPIC_NOT_FOUND":
            return "the dead-letter topic does not exist"
        case "QUOTA":
            return "a destination is full"
    return f"a destination is unavailable ({refused.reason})"


def is_outage(error: Exception) -> bool:
    """Returns whether dead letters wait although their target exists and would accept them."""
    lasting = "OPERATION_CONFLICT", "TOPIC_NOT_FOUND", "QUOTA"
    return not (isinstance(error, RequestRefused) and error.reason in lasting)
