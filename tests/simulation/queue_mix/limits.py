"""Scales the limits of queues down, and records which of them take effect."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import pytest

from node.base.work import budget
from node.delivery.dead_letters import letter_pass
from node.delivery.queue.leader import leader_link
from node.delivery.queue.scheduling import (
    attached,
    classification,
    key_order,
    lease_builder,
    open_rows,
    room,
    scheduler,
    timetable,
)
from node.delivery.queue.scheduling.plan import UpdatePlan
from node.partition.queues import queue


@dataclass(frozen=True)
class Limit:
    """Lists the constants of a limit, and the features that a run needs or must lack to reach it.

    `is_reached` inspects a scheduler that has just planned a turn. `prevented_by` names the limits
    that would keep a run from reaching this one if they were scaled down too.
    """

    constants: list[tuple[object, str, int]]
    is_reached: Callable[[scheduler.LeaseScheduler], bool]
    needs: tuple[str, ...] = ()
    excludes: tuple[str, ...] = ()
    prevented_by: tuple[str, ...] = ()


def _has_full_key_index(planner: scheduler.LeaseScheduler) -> bool:
    key_order = planner.backlog.key_order
    return key_order is not None and not key_order.can_promote(is_starved=False)


LIMITS = {
    "rows": Limit(
        [(queue, "QUEUE_ROWS_MAX", 12), (room, "QUEUE_ROWS_MAX", 12)],
        lambda planner: planner._queue.row_count >= 12,
        needs=("ttl", "priority", "retries"),
    ),
    "keys": Limit(
        [(key_order, "KEY_GROUPS_MAX", 10)],
        _has_full_key_index,
        needs=("key_order",),
        prevented_by=("budget",),
    ),
    "dead_letters": Limit(
        [
            (queue, "LETTER_ROWS_MAX", 1),
            *((one, "DEAD_LETTERS_MAX", 1) for one in (room, letter_pass)),
        ],
        lambda planner: planner._queue.is_backpressured,
        needs=("dead_letters",),
    ),
    "budget": Limit(
        [
            (budget, "STAGE_NS", 60_000),
            (budget, "ITERATION_NS", 150_000),
            (leader_link, "LARGE_BYTES", 0),
        ],
        lambda planner: planner._reader.budget.is_exhausted and planner.plan.outcome.is_partial,
        needs=("filter",),
    ),
    "leases": Limit(
        [(lease_builder, "LEASES_MAX", 1), (attached, "_UNSENT_MAX", 2)],
        lambda planner: bool(planner.plan.granted) and planner.plan.outcome.needs_update,
    ),
    "row_span": Limit(
        [
            (classification, "ROW_OFFSETS_MAX", 8),
            (open_rows, "ROW_OFFSETS_MAX", 8),
            (timetable, "WHOLE_TIMETABLES_MAX", 0),
            (timetable, "TIMES_KEPT", 2),
        ],
        lambda planner: sum(not one.source for one in planner.plan.sorted) > 1,
        needs=("delay",),
        excludes=("filter",),
        prevented_by=("budget",),
    ),
}


def scale_down(patch: pytest.MonkeyPatch, names: Iterable[str]) -> set[str]:
    """Returns a set to which each of the named limits is added when it is reached."""
    limits, reached = {name: LIMITS[name] for name in names}, set[str]()
    schedule = scheduler.LeaseScheduler.schedule

    def observed(planner: scheduler.LeaseScheduler, *args: Any, **named: Any) -> UpdatePlan:
        plan = schedule(planner, *args, **named)
        reached.update(name for name, limit in limits.items() if limit.is_reached(planner))
        return plan

    patch.setattr(scheduler.LeaseScheduler, "schedule", observed)
    for limit in limits.values():
        for constant in limit.constants:
            patch.setattr(*constant)
    return reached
