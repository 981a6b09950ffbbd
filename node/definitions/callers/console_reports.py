"""Builds the JSON documents that the console's page for definitions shows."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from node.base.consent import parsed
from node.definitions.descriptions import (
    LATE_LOSS,
    changed_settings,
    label,
    omission_comments,
    omissions,
    summary,
)
from node.definitions.parse.document import dump
from node.definitions.plan.state import ClusterState
from node.definitions.source import Outcome

_ROWS_MAX = 1_000


def exported(state: ClusterState) -> dict[str, Any]:
    text = f"{dump(state.exported())}\n{omission_comments(state)}"
    return {"text": text, "is_partial": state.is_partial, "omissions": _limited(omissions(state))}


def covers(confirmed: str, present: str, trial: Outcome) -> bool:
    """A digest identifies the changes. After a colon, it lists how many messages each may delete,
    unless the user has agreed to any number."""
    changes, is_limited, counts = confirmed.partition(":")
    if changes != present.partition(":")[0]:
        return False
    shown = (int(text) if text.isdecimal() else -1 for text in counts.split(","))
    names = sorted(trial.lost_messages)
    return not (is_limited and trial.exceeds(dict(zip(names, shown, strict=False))))


def described(outcome: Outcome) -> dict[str, Any]:
    planner = outcome.planner
    risks = {item: loss.text for item, loss in planner.losses}
    risks = dict.fromkeys(outcome.empty_removals, LATE_LOSS) | risks
    changes = sorted(planner.changes, key=lambda one: one[0])
    rows = [
        {"outcome": one.outcome, "label": label(item), "settings": [*changed_settings(item, one)]}
        for item, one in changes
    ]
    counts = ",".join(str(count) for _, count in sorted(outcome.lost_messages.items()))
    losing = sorted(item for item, _ in planner.losses)
    # The ids tell a queue from one that has replaced it since the preview.
    ids = sorted({key for one in planner.shown.values() for key in parsed(one.consent).resources})
    confirmed = [[item for item, _ in changes], rows, losing, ids]
    return report(outcome.problems) | {
        "summary": summary(planner),
        "changes": rows[:_ROWS_MAX],
        "change_count": len(rows),
        "losses": _limited([f"The change of {label(item)} {risks[item]}." for item in risks]),
        "notes": _limited(outcome.notes),
        "digest": f"{hashlib.sha256(json.dumps(confirmed).encode()).hexdigest()}:{counts}",
    }


def report(problems: list[str]) -> dict[str, Any]:
    empty = {"summary": "", "changes": [], "change_count": 0, "losses": [], "notes": []}
    return empty | {"problems": _limited(problems)}


def _limited(lines: list[str]) -> list[str]:
    if len(lines) <= _ROWS_MAX:
        return lines
    return [*lines[:_ROWS_MAX], f"and {len(lines) - _ROWS_MAX:,} more"]
