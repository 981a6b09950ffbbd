"""Describes definitions, their changes and the omissions of an export, in text for people."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from typing import Any

from node.base.field_text import printable
from node.base.rpc.readable_names import readable
from node.definitions.parse import sections as s
from node.definitions.plan.planner import Change, Item, Planner
from node.definitions.plan.settings import flat
from node.definitions.plan.state import ClusterState

LATE_LOSS = "finds no messages now, but deletes any that arrive meanwhile"

_OUTCOMES = ("created", "updated", "removed")
_NEVER_EXPORTED = (
    "credentials, management tags, mirrors, exclusive queues and the configs of Kafka groups"
)


def label(item: Item) -> str:
    suffix = "" if item.namespace in ("", "default") else f" in {item.namespace}"
    return printable(f"{item.kind} {item.name}{suffix}")


def omissions(state: ClusterState) -> list[str]:
    """Describes what an export leaves out."""
    principal = printable(state.caller.principal) or "-"
    lines = [_NEVER_EXPORTED]
    lines += [f"{section.name}, which {principal} may not list" for section in state.denied]
    if state.is_partial:
        lines.append(f"whatever else {principal} may not see")
    return lines + [readable(label(item)) for item in sorted(state.automatic)]


def omission_comments(state: ClusterState) -> str:
    """Returns the YAML comments with which an export ends."""
    return "".join(f"# Omitted: {line}\n" for line in omissions(state))


def summary(planner: Planner) -> str:
    counts = Counter[str](change.outcome for _, change in planner.changes)
    words = ("to create", "to update", "to remove") if planner.is_dry_run else _OUTCOMES
    parts = [f"{counts[outcome]:,} {word}" for outcome, word in zip(_OUTCOMES, words, strict=True)]
    return f"{', '.join(parts)}, {planner.unchanged.total():,} unchanged"


def changed_settings(item: Item, change: Change) -> Iterator[str]:
    """Yields a text such as `partitions: 3 -> 6` for each setting that an update changes."""
    for name, values in differences(item, change).items():
        known = values[1:] if name == "password" else values  # The old one cannot be read.
        yield f"{printable(name)}: {' -> '.join(map(_value, known))}"


def differences(item: Item, change: Change) -> dict[str, list[Any]]:
    """Returns the old and the new value of each setting, as a file has them."""
    if change.versions is None:
        return {}
    old, new = (flat(s.section_of(item).write(one)) for one in change.versions)
    pairs = {name: [old.get(name), new.get(name)] for name in old | new}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


def _value(value: object) -> str:
    if value is None:
        return "(default)"
    return printable(value) if value and isinstance(value, str) else json.dumps(value)
