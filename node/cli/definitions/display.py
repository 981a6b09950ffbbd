"""Prints changes, refusals and progress."""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

from node.base.rpc.readable_names import readable
from node.cli.framework import failures
from node.cli.framework.impacts import warn_of_losses
from node.cli.framework.output import Output, shown
from node.definitions.parse import sections as s
from node.definitions.plan.planner import Change, Item, Planner
from node.definitions.plan.settings import flat
from node.definitions.plan.state import ClusterState

LATE_LOSS = "finds no messages now, but deletes any that arrive meanwhile"

_SIGNS = {"created": "+", "updated": "~", "removed": "-"}
_PROGRESS_INTERVAL_S = 2.0
_NEVER_EXPORTED = (
    "credentials, management tags, mirrors, exclusive queues and the configs of Kafka groups"
)


def label(item: Item) -> str:
    suffix = "" if item.namespace in ("", "default") else f" in {item.namespace}"
    return shown(f"{item.kind} {item.name}{suffix}")


def omissions(state: ClusterState) -> list[str]:
    """Describes what an export leaves out."""
    principal = shown(state.caller.principal)
    lines = [_NEVER_EXPORTED]
    lines += [f"{section.name}, which {principal} may not list" for section in state.denied]
    if state.is_partial:
        lines.append(f"whatever else {principal} may not see")
    return lines + [readable(label(item)) for item in sorted(state.automatic)]


def omission_comments(state: ClusterState) -> str:
    """Returns the YAML comments with which an export ends."""
    return "".join(f"# Omitted: {line}\n" for line in omissions(state))


class ProgressLines:
    """Writes whole lines to standard error, which also suit the log of a job."""

    def __init__(self, verb: str, total: int | None = None) -> None:
        self._verb = verb
        self._of_total = "" if total is None else f" of {total:,}"
        self._done = 0
        self._shown_at = time.monotonic()

    def __call__(self, _item: Item) -> None:
        self._done += 1
        if time.monotonic() - self._shown_at >= _PROGRESS_INTERVAL_S:
            self._shown_at = time.monotonic()
            print(f"{self._verb} {self._done:,}{self._of_total} changes", file=sys.stderr)


def print_changes(planner: Planner, output: Output) -> None:
    changes = sorted(planner.changes, key=lambda one: one[0])
    unchanged = planner.unchanged.total()
    if output.form != "table":
        losses = {item: loss.text for item, loss in planner.losses}
        rows = [
            item._asdict()
            | {
                "outcome": one.outcome,
                "settings": _differences(item, one),
                "loss": losses.get(item),
            }
            for item, one in changes
        ]
        output.one({"dry_run": planner.is_dry_run, "changes": rows, "unchanged": unchanged})
        return
    for item, change in changes:
        print(f"{_SIGNS[change.outcome]} {label(item)}")
        for setting in changed_settings(item, change):
            print(f"    {setting}")
    print(summary(planner), flush=True)


def summary(planner: Planner) -> str:
    counts = Counter[str](change.outcome for _, change in planner.changes)
    words = ("to create", "to update", "to remove") if planner.is_dry_run else _SIGNS
    parts = [f"{counts[outcome]:,} {word}" for outcome, word in zip(_SIGNS, words, strict=True)]
    return f"{', '.join(parts)}, {planner.unchanged.total():,} unchanged"


def changed_settings(item: Item, change: Change) -> Iterator[str]:
    """Yields a text such as `partitions: 3 -> 6` for each setting that an update changes."""
    for name, values in _differences(item, change).items():
        known = values[1:] if name == "password" else values  # The old one cannot be read.
        yield f"{shown(name)}: {' -> '.join(map(_value, known))}"


def print_losses(planner: Planner) -> None:
    for item, loss in planner.losses:
        if loss.impact is None:
            failures.warn(f"the change of {label(item)} {loss.text}")
        else:
            warn_of_losses(loss.impact, f"the change of {label(item)}")


def _differences(item: Item, change: Change) -> dict[str, list[Any]]:
    """Returns the old and the new value of each setting, as a file has them."""
    if change.versions is None:
        return {}
    old, new = (flat(s.section_of(item).write(one)) for one in change.versions)
    pairs = {name: [old.get(name), new.get(name)] for name in old | new}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


def _value(value: object) -> str:
    if value is None:
        return "(default)"
    return shown(value) if value and isinstance(value, str) else json.dumps(value)
