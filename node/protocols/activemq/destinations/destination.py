"""Parses and prints the names of destinations."""

from __future__ import annotations

from enum import StrEnum
from functools import lru_cache
from typing import NamedTuple

from node.protocols.activemq.destinations.errors import DestinationError, Problem

NAME_BYTES_MAX = 500
COMPOSITE_PARTS_MAX = 100
ADVISORY_PREFIX = "ActiveMQ.Advisory."


class Kind(StrEnum):
    """Lists the kinds of destination. The values are ActiveMQ's URI schemes.

    Each delivery looks its destination up in caches, and a plain Enum is slow to hash.
    """

    QUEUE = "queue"
    TOPIC = "topic"
    TEMPORARY_QUEUE = "temp-queue"
    TEMPORARY_TOPIC = "temp-topic"


_KINDS = {kind.value: kind for kind in Kind}


class Destination(NamedTuple):
    """Names a destination as a client does. The name may be a pattern or a list with commas.

    The name of a temporary destination is unique in the cluster. The adapter or its client chooses
    it, and begins it with the connection's id.
    """

    kind: Kind
    name: str

    def __str__(self) -> str:
        return f"{self.kind.value}://{self.name}"

    @property
    def is_topic(self) -> bool:
        return self.kind is Kind.TOPIC or self.kind is Kind.TEMPORARY_TOPIC

    @property
    def is_temporary(self) -> bool:
        return self.kind is Kind.TEMPORARY_QUEUE or self.kind is Kind.TEMPORARY_TOPIC

    @property
    def is_advisory(self) -> bool:
        return self.kind is Kind.TOPIC and self.name.startswith(ADVISORY_PREFIX)

    @property
    def is_pattern(self) -> bool:
        return not self.is_temporary and not {"*", ">"}.isdisjoint(self.name.split("."))

    @property
    def reply_name(self) -> str:
        """A queue has its plain name, which the responders of other protocols can use."""
        return self.name if self.kind is Kind.QUEUE and "://" not in self.name else str(self)

    def parts(self) -> tuple[Destination, ...]:
        """Returns the distinct members of a composite destination, or else this one alone.

        A member may have a scheme of its own. Raises DestinationError for an invalid name.
        """
        return _parts(self)


class ExchangeAddress(NamedTuple):
    """Names an exchange, with the routing key of a message or the binding key of a consumer."""

    name: str
    key: str


def parse_destination(text: str, default: Kind = Kind.QUEUE) -> Destination:
    """Reverses `str`. A name without a scheme is of the default kind."""
    scheme, separator, name = text.partition("://")
    kind = _KINDS.get(scheme) if separator else None
    return Destination(default, text) if kind is None else Destination(kind, name)


def composite(parts: list[Destination]) -> Destination:
    """Returns the destination that consists of these, which may be of different kinds."""
    kind = parts[0].kind
    return Destination(kind, ",".join(p.name if p.kind is kind else str(p) for p in parts))


@lru_cache(maxsize=1_024)
def _parts(destination: Destination) -> tuple[Destination, ...]:
    names = destination.name.split(",", COMPOSITE_PARTS_MAX)
    if len(names) > COMPOSITE_PARTS_MAX:
        text = f"a composite destination may have {COMPOSITE_PARTS_MAX} members"
        raise DestinationError(Problem.INVALID_DESTINATION, text)
    stripped = [name.strip() for name in names if name.strip()] or [""]
    parts = tuple(dict.fromkeys(parse_destination(name, destination.kind) for name in stripped))
    for part in parts:
        if not 0 < len(part.name.encode(errors="replace")) <= NAME_BYTES_MAX:
            text = f"a destination's name must have 1 to {NAME_BYTES_MAX} bytes"
            raise DestinationError(Problem.INVALID_DESTINATION, text)
    return parts
