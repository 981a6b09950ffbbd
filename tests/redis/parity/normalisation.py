"""Removes from replies what must differ between two servers. Everything else is compared exactly.

- Idle times and times of day are rounded to hours before now. The sequences set idle times of
  whole hours, so these are still compared. The value -1, which means "never", is kept.
- `radix-tree-keys` and `radix-tree-nodes` describe Redis's memory and need only be integers.
- The same holds for `pids-tracked`, because Redis drops producers without ids in a background task.
- Ids that come from the clock are paired in the order of their creation (`comparison.py`).
- Approximate trimming may keep any surplus, so the sequences use `~` only where it removes
  nothing. A separate test checks its bounds.
"""

from __future__ import annotations

import time
from typing import Any

from tests.redis.parity.wire import Command, Map

HOUR_MS = 3_600_000


def normalised(command: Command, reply: Any) -> Any:
    """Changes the reply in place and returns it."""
    name = command[0].upper()
    if name == b"XINFO":
        _normalise_description(reply)
    elif name == b"XPENDING" and len(command) > 3:
        for row in _items(reply):
            row[2] = _hours(row[2])
    elif name == b"XREADGROUP":
        is_map = isinstance(reply, Map)
        for entries in _items(reply)[1::2] if is_map else [pair[1] for pair in _items(reply)]:
            for entry in entries:
                if len(entry) == 4:  # CLAIM adds the idle time and the delivery count.
                    entry[2] = _hours(entry[2])
    return reply


def _items(reply: Any) -> list[Any]:
    if isinstance(reply, Map):
        return reply.keys_and_values
    return reply if isinstance(reply, list) else []


def _hours(duration_ms: Any) -> Any:
    is_duration = isinstance(duration_ms, int) and duration_ms >= 0
    return f"{round(duration_ms / HOUR_MS)} h" if is_duration else duration_ms


def _age(time_ms: Any) -> Any:
    if not isinstance(time_ms, int) or time_ms <= 0:
        return time_ms
    return f"{round((time.time() * 1000 - time_ms) / HOUR_MS)} h ago"


def _normalise_description(reply: Any) -> None:
    items = _items(reply)
    for index, value in enumerate(items):
        name = items[index - 1] if index % 2 else None
        if name in (b"radix-tree-keys", b"radix-tree-nodes", b"pids-tracked"):
            items[index] = type(value)
        elif name in (b"idle", b"inactive"):
            items[index] = _hours(value)
        elif name in (b"seen-time", b"active-time"):
            items[index] = _age(value)
        elif name == b"pending":
            for row in _items(value):
                row[-2] = _age(row[-2])
        else:
            _normalise_description(value)
