"""Keeps the last good value of something that is loaded from files or by a function."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

_log = logging.getLogger("quorumq")


class Reloading[T]:
    """Loads a value at once, and again when it is needed and older than `max_age_s`.

    Only the first load raises. A later failure keeps the previous value, because a file can be
    missing or incomplete while it is being replaced."""

    def __init__(self, what: str, load: Callable[[], T], *, max_age_s: float) -> None:
        self._what = what
        self._load = load
        self._max_age_s = max_age_s
        self._value = load()
        self._loaded_at = time.monotonic()
        self.problem = ""  # why the last load failed

    def get(self) -> T:
        if time.monotonic() - self._loaded_at >= self._max_age_s:
            return self.reload()
        return self._value

    def reload(self) -> T:
        self._loaded_at = time.monotonic()
        try:
            self._value, self.problem = self._load(), ""
        except ValueError as error:
            if str(error) != self.problem:
                _log.warning("Keeping the previous %s: %s", self._what, error)
            self.problem = str(error)
        return self._value
