"""Converts between the destinations of the wire and those of the model."""

from __future__ import annotations

from functools import lru_cache

from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import write_nested
from node.protocols.activemq.openwire.encoding import NULL, UTF_BYTES_MAX
from node.protocols.activemq.openwire.errors import bad_destination

_WIRE_TYPES: dict[Kind, type[c.WireDestination]] = {
    Kind.QUEUE: c.WireQueue,
    Kind.TOPIC: c.WireTopic,
    Kind.TEMPORARY_QUEUE: c.WireTempQueue,
    Kind.TEMPORARY_TOPIC: c.WireTempTopic,
}
_KINDS = {wire_type: kind for kind, wire_type in _WIRE_TYPES.items()}
_BLANKS = "".join(map(chr, range(33)))  # Java's trim removes these.
_CACHED_NAME_LENGTH_MAX = 500


def destination_of(wire: c.WireDestination | None) -> Destination | None:
    """Drops the options after `?`, which the client has already applied."""
    if wire is None:
        return None
    return Destination(_KINDS[type(wire)], (wire.name or "").partition("?")[0].strip())


def required_destination(wire: c.WireDestination | None) -> Destination:
    """Raises JmsError."""
    if (destination := destination_of(wire)) is None:
        raise bad_destination("the command names no destination")
    return destination


def wire_destination(destination: Destination) -> c.WireDestination:
    return _WIRE_TYPES[destination.kind](destination.name)


def destination_bytes(destination: Destination | None) -> bytes:
    """Leaves out a name that the client cannot parse, as that would end its connection."""
    if destination is None:
        return NULL
    is_short = len(destination.name) <= _CACHED_NAME_LENGTH_MAX
    return (_cached_bytes if is_short else _checked_bytes)(destination)


def _checked_bytes(destination: Destination) -> bytes:
    if len(destination.name) > UTF_BYTES_MAX:
        return NULL
    destination = Destination(destination.kind, destination.name.partition("?")[0])
    try:
        is_valid = all(part.name.strip(_BLANKS) for part in destination.parts())
    except DestinationError:
        is_valid = False
    return write_nested(wire_destination(destination)) if is_valid else NULL


_cached_bytes = lru_cache(maxsize=1_024)(_checked_bytes)
