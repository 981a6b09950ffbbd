"""Waits for conditions on real nodes."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

PATIENCE_S = 45


def until(
    read: Callable[[], Any],
    is_ready: Callable[[Any], object] = bool,
    patience_s: float = PATIENCE_S,
) -> Any:
    """Returns the first result of `read` that is ready."""
    deadline = time.monotonic() + patience_s
    while not is_ready(found := read()):
        assert time.monotonic() < deadline, f"still {found!r}"
        time.sleep(0.02)
    return found
