"""Takes the median of clocks so that each machine counts once, however many workers it has."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median_low

OWN = 0  # the key of this member's own clock


def machine_median(clocks: Mapping[int, int], machines: Mapping[int, int]) -> int:
    """Returns the median over machines of each machine's median. Of two, the lower one wins.

    `clocks` has a value for each member id. `machines` maps the ids of workers other than worker 0
    to their machines, and OWN to this one. It is empty if no machine has several workers.
    """
    if not machines:
        return median_low(clocks.values())
    by_machine: dict[int, list[int]] = {}
    for node_id, value in clocks.items():
        by_machine.setdefault(machines.get(node_id, node_id), []).append(value)
    return median_low(map(median_low, by_machine.values()))
