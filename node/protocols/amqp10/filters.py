"""Reads the filters of JMS. Clients give them different keys, so the descriptors count."""

from __future__ import annotations

from node.protocols.amqp10.codec import Described, ULong
from node.protocols.amqp10.errors import Amqp10Error, Condition
from node.protocols.amqp10.termini import SourceLink

SELECTOR = ULong(0x468C_0000_0004), "apache.org:selector-filter:string"
NO_LOCAL = ULong(0x468C_0000_0003), "apache.org:no-local-filter:list"


def apply_filter(link: SourceLink, descriptors: tuple[int, str]) -> Described | None:
    """Returns the client's first filter of a kind, and lists it in the reply as applied."""
    assert link.attach.source is not None
    assert link.reply.source is not None
    for key, value in link.attach.source.filter.items():
        if isinstance(value, Described) and value.descriptor in descriptors:
            link.reply.source.filter[key] = value
            return value
    return None


def apply_selector(link: SourceLink) -> str:
    """Returns the link's selector, or an empty string. Raises Amqp10Error."""
    if (found := apply_filter(link, SELECTOR)) is None:
        return ""
    if not isinstance(found.value, str):
        raise Amqp10Error(Condition.INVALID_FIELD, "a selector must be a string")
    return found.value.strip()
