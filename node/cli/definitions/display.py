"""Prints changes, refusals and progress."""

from __future__ import annotations

import sys
import time

from node.cli.framework import failures
from node.cli.framework.impacts import warn_of_losses
from node.cli.framework.output import Output
from node.definitions.descriptions import changed_settings, differences, label, summary
from node.definitions.plan.planner import Item, Planner

_SIGNS = {"created": "+", "updated": "~", "removed": "-"}
_PROGRESS_INTERVAL_S = 2.0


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
                "settings": differences(item, one),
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


def print_losses(planner: Planner) -> None:
    for item, loss in planner.losses:
        if loss.impact is None:
            failures.warn(f"the change of {label(item)} {loss.text}")
        else:
            warn_of_losses(loss.impact, f"the change of {label(item)}")
