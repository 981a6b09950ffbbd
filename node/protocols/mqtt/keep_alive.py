"""Detects a client that has been silent for one and a half times its keep-alive interval."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

_LATE_S = 0.25


class KeepAlive:
    """Has one timer, which input does not move. It is set again only when it fires."""

    __slots__ = (
        *("_excused_at", "_is_excused", "_on_silence", "_presumed_at", "_silence_s", "_timer"),
        "heard_at",
    )

    def __init__(
        self, interval_s: int, is_excused: Callable[[], bool], on_silence: Callable[[], None]
    ) -> None:
        """`is_excused` returns whether it is the node that keeps the client from being heard."""
        self._silence_s = interval_s * 1.5
        self._is_excused = is_excused
        self._on_silence = on_silence
        self.heard_at = self._excused_at = self._presumed_at = asyncio.get_running_loop().time()
        self._set(self.heard_at + self._silence_s)

    def cancel(self) -> None:
        self._timer.cancel()

    def take_presumed_ping(self) -> bool:
        """Returns True once in each half interval without input."""
        now = asyncio.get_running_loop().time()
        if is_due := now >= max(self.heard_at, self._presumed_at) + self._silence_s / 3:
            self._presumed_at = now
        return is_due

    def _set(self, due_at: float) -> None:
        self._timer = asyncio.get_running_loop().call_at(due_at, self._check, due_at)

    def _check(self, due_at: float) -> None:
        now = asyncio.get_running_loop().time()
        if self._is_excused():
            self._excused_at = now
        if (silent_at := max(self.heard_at, self._excused_at) + self._silence_s) > due_at:
            self._set(max(silent_at, now + _LATE_S))
        elif now > due_at + _LATE_S:  # After a stall of the node, input may be waiting.
            self._set(now + _LATE_S)
        else:
            self._on_silence()
