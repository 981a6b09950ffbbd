"""Bounds the time and the memory that parsing a file can take.

The size of a file is no such bound. Each of these lines is ten times as large as the one before
once its aliases are expanded, and a regular expression of 12 bytes can compile to 64 KiB:

    a: &a [x, x, x, x, x, x, x, x, x, x]
    b: &b [*a, *a, *a, *a, *a, *a, *a, *a, *a, *a]

The checks here therefore count what a file would become, before it is built. A file that is
uploaded to a node has lower limits than one that a command reads, because the node serves others.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

import yaml

from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.store.metadata.policies.checks import POLICIES_MAX

_DEPTH_MAX = 40  # Deeper nesting could overflow the parser's stack.
_USE_THE_CLI = "; `quorumq definitions` accepts larger files"


class Limits(NamedTuple):
    values: int  # Each name, scalar, list and mapping counts as one.
    characters: int  # of all names and scalars
    advice: str = ""


LOCAL_FILE = Limits(10_000_000, 1 << 30)
UPLOAD = Limits(500_000, 16 << 20, _USE_THE_CLI)


@dataclass(slots=True)
class _Size:
    """Measures a value, with all aliases in it expanded."""

    values: int = 1
    characters: int = 0
    depth: int = 0

    def add(self, child: _Size) -> None:
        self.values += child.values
        self.characters += child.characters
        self.depth = max(self.depth, child.depth + 1)


def check_yaml(events: Iterable[Any], limits: Limits) -> None:
    """Takes the events of `yaml.parse`. Raises InvalidDefinitions."""
    total = _Size(values=0)
    by_anchor: dict[str | None, _Size] = {}
    unfinished: list[tuple[str | None, _Size]] = [(None, _Size())]  # collections, with anchors
    for event in events:
        if isinstance(event, yaml.CollectionEndEvent):
            anchor, size = unfinished.pop()
            by_anchor[anchor] = size
            unfinished[-1][1].add(size)
            continue
        if isinstance(event, yaml.CollectionStartEvent):
            size = _Size()
            unfinished.append((event.anchor, _Size()))
            by_anchor[event.anchor] = _Size(depth=_DEPTH_MAX)  # It must not contain itself.
        elif isinstance(event, yaml.AliasEvent):
            size = by_anchor.get(event.anchor, _Size())
            unfinished[-1][1].add(size)
        elif isinstance(event, yaml.ScalarEvent):
            size = by_anchor[event.anchor] = _Size(characters=len(event.value))
            unfinished[-1][1].add(size)
        else:
            continue
        total.add(size)
        if excess := _excess(total, len(unfinished) - 1 + size.depth, limits):
            raise InvalidDefinitions(f"line {event.start_mark.line + 1}: more than {excess}")


def _excess(total: _Size, depth: int, limits: Limits) -> str:
    if depth > _DEPTH_MAX:
        return f"{_DEPTH_MAX} levels"
    if total.values > limits.values:
        return f"{limits.values:,} values, with aliases expanded{limits.advice}"
    if total.characters > limits.characters:
        return f"{limits.characters:,} characters, with aliases expanded{limits.advice}"
    return ""


def check_uploaded_json(data: bytes) -> None:
    """Raises InvalidDefinitions. In JSON, one of these characters precedes each inner value."""
    if sum(map(data.count, b"[{,:")) > UPLOAD.values:
        raise InvalidDefinitions(f"the file has more than {UPLOAD.values:,} values{_USE_THE_CLI}")


def check_uploaded_policies(count: int) -> None:
    """Raises InvalidDefinitions. Call it before the policies' patterns are compiled."""
    if count > POLICIES_MAX:
        text = f"the file has more than {POLICIES_MAX:,} policies, which no cluster can store"
        raise InvalidDefinitions(text)
