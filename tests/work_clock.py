"""Replaces the clock that paces long work, so that a test pauses at the same points in every run.

Each reading advances the clock by TICK_NS. Pacing reads it about once per item or step, so a time
slice holds a fixed number of them, whatever they would cost on a real node.
"""

from itertools import count

from node.base.work import pace
from node.base.work.budget import WorkBudget

TICK_NS = 10_000


def install():
    pace.clock_ns = count(step=TICK_NS).__next__


def spend(work_ns):
    """Lets time pass, as a costly item would."""
    for _ in range(work_ns // TICK_NS):
        pace.clock_ns()


def make_costly(monkeypatch, owner, name, call_ns):
    """Makes each call of a function or method take this long."""
    original = getattr(owner, name)

    def costly(*arguments):
        spend(call_ns)
        return original(*arguments)

    monkeypatch.setattr(owner, name, costly)


def slow_down(monkeypatch, tick_ns=1_000_000):
    """Makes every item or step take this long, as those of large input do."""
    monkeypatch.setattr(pace, "clock_ns", count(step=tick_ns).__next__)


def budget_levels(monkeypatch):
    """Returns a list that receives what a WorkBudget has spent, whenever it is refilled."""
    levels_ns = []
    refill = WorkBudget._refill

    def record(self):
        levels_ns.append(self.spent_ns)
        refill(self)

    monkeypatch.setattr(WorkBudget, "_refill", record)
    return levels_ns
