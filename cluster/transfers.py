"""Limits the rate of a node's bulk transfers, and tracks their progress.

with transfers.track(TransferKind.UPLOAD, group_id, total_bytes=size) as transfer:
    for part in parts:
        await transfer.pace(len(part))
        await send(part)
        transfer.advance(len(part))
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum

from cluster.token_bucket import TokenBucket

# Transfers take turns for this long, so each notices a new limit soon, whatever its size.
_SLICE_S = 0.02
_BURST_S = 0.05  # It makes up for late timers. A longer burst would delay live traffic.
_RATE_WINDOW_S, _RATE_STEP_S = 10.0, 0.5
_GAP_S = 5.0  # Transfers that follow each other within this time are summed as one wave.


class TransferKind(Enum):
    CATCH_UP = "catch_up"
    UPLOAD = "upload"


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferProgress:
    """Describes one transfer or the sum of several. `remaining_s` is None if it is unknown."""

    done_bytes: int
    total_bytes: int
    bytes_per_s: float
    remaining_s: float | None
    running: int
    waiting: int


class _Meter:
    """Measures the rate of copying, and the rate at which producers add to the work."""

    __slots__ = ("_began_at", "_steps")

    def __init__(self) -> None:
        self._began_at = 0.0
        self._steps: list[tuple[float, int, int]] = []  # time, bytes copied, bytes added

    def add(self, copied: int, added: int) -> None:
        now = self._prune()
        if not self._steps:
            self._began_at = now
        elif now - self._steps[-1][0] < _RATE_STEP_S:
            now, copied_before, added_before = self._steps.pop()
            copied, added = copied + copied_before, added + added_before
        self._steps.append((now, copied, added))

    def restart(self) -> None:
        if self.is_moving:
            self._began_at = _now()
            self._steps = [(self._began_at, 0, 0)]

    @property
    def is_moving(self) -> bool:
        return bool(self._steps) and _now() - self._steps[-1][0] <= _RATE_WINDOW_S

    def progress(self, done: int, total: int, *, running: int, waiting: int) -> TransferProgress:
        span_s = min(_RATE_WINDOW_S, max(_RATE_STEP_S, self._prune() - self._began_at))
        copied = sum(step[1] for step in self._steps)
        gained = copied - sum(step[2] for step in self._steps)
        return TransferProgress(
            done_bytes=done,
            total_bytes=total,
            bytes_per_s=copied / span_s,
            remaining_s=(total - done) * span_s / gained if gained > 0 and total > done else None,
            running=running,
            waiting=waiting,
        )

    def _prune(self) -> float:
        now = _now()
        while self._steps and now - self._steps[0][0] > _RATE_WINDOW_S:
            del self._steps[0]
        return now


class _Wave:
    """Sums the transfers of one kind since there last were none."""

    def __init__(self) -> None:
        self.transfers: dict[Transfer, None] = {}
        self.meter = _Meter()
        self.done_bytes = 0
        self.ended_at = -math.inf


class Transfer:
    """One copy of bulk data. Its owner may correct `total_bytes` at any time. The limit does not
    apply while it `is_urgent`. It `awaits_space` while the disk cannot take the rest."""

    def __init__(
        self, transfers: Transfers, wave: _Wave, kind: TransferKind, group_id: int, total_bytes: int
    ) -> None:
        self.kind = kind
        self.group_id = group_id
        self.total_bytes = total_bytes
        self.done_bytes = 0
        self.is_urgent = False
        self.awaits_space = False
        self._transfers = transfers
        self._wave = wave
        self.meter = _Meter()

    async def pace(self, size: int, *, unless: Callable[[], bool] = lambda: False) -> None:
        """Waits until the limit allows `size` more bytes, or until `unless` returns True."""
        await self._transfers.pace(size, unless=lambda: self.is_urgent or unless())

    def advance(self, size: int, *, added_bytes: int = 0) -> None:
        """Records that `size` more bytes have been copied, and that producers have meanwhile added
        `added_bytes` to the work."""
        if size or added_bytes:
            self.done_bytes += size
            self._wave.done_bytes += size
            self._transfers.copied_bytes[self.kind] += size
            self.meter.add(size, added_bytes)
            self._wave.meter.add(size, added_bytes)

    def take_back(self, size: int) -> None:
        """Records that `size` of the bytes that counted as done must be copied again."""
        self.done_bytes -= size
        self._wave.done_bytes -= size

    @property
    def is_running(self) -> bool:
        """Whether it has advanced lately. Otherwise it waits for its turn."""
        return self.meter.is_moving

    def progress(self) -> TransferProgress:
        total, running = max(self.total_bytes, self.done_bytes), int(self.is_running)
        return self.meter.progress(self.done_bytes, total, running=running, waiting=1 - running)

    def end(self) -> None:
        del self._wave.transfers[self]
        self._wave.ended_at = _now()


class Transfers:
    """The transfers of one node, which share its limit equally."""

    def __init__(self) -> None:
        self.copied_bytes = dict.fromkeys(TransferKind, 0)  # since the node started
        self._waves = {kind: _Wave() for kind in TransferKind}
        self._bucket: TokenBucket | None = None
        self._lock = asyncio.Lock()

    @property
    def limit_bytes_per_s(self) -> int:
        """The limit, or 0 if there is none."""
        return int(self._bucket.rate) if self._bucket else 0

    @property
    def slice_bytes(self) -> int:
        """The bytes that a transfer gets in one turn, or 0 if there is no limit."""
        return math.ceil(self.limit_bytes_per_s * _SLICE_S)

    def set_limit(self, bytes_per_s: int) -> None:
        """Changes the limit, also for transfers that are paused. 0 removes it."""
        if bytes_per_s == self.limit_bytes_per_s:
            return
        self._bucket = TokenBucket(bytes_per_s, bytes_per_s * _BURST_S) if bytes_per_s else None
        for wave in self._waves.values():  # The former rates would give wrong predictions.
            wave.meter.restart()
            for transfer in wave.transfers:
                transfer.meter.restart()

    async def pace(self, size: int, *, unless: Callable[[], bool] = lambda: False) -> None:
        """Waits until the limit allows `size` more bytes, or until `unless` returns True."""
        while size > 0 and self._bucket is not None and not unless():
            async with self._lock:
                if (bucket := self._bucket) is not None:
                    part = min(size, self.slice_bytes)
                    size -= part
                    await asyncio.sleep(bucket.wait_s(part))
                    bucket.take(part)

    def begin(self, kind: TransferKind, group_id: int, *, total_bytes: int = 0) -> Transfer:
        """Lists a transfer until its `end` is called."""
        wave = self._waves[kind]
        if not wave.transfers and _now() - wave.ended_at > _GAP_S:
            wave = self._waves[kind] = _Wave()
        transfer = Transfer(self, wave, kind, group_id, total_bytes)
        wave.transfers[transfer] = None
        return transfer

    @contextlib.contextmanager
    def track(
        self, kind: TransferKind, group_id: int, *, total_bytes: int = 0
    ) -> Iterator[Transfer]:
        """Lists a transfer for the duration of the block."""
        transfer = self.begin(kind, group_id, total_bytes=total_bytes)
        try:
            yield transfer
        finally:
            transfer.end()

    def running(self) -> list[Transfer]:
        return [one for wave in self._waves.values() for one in wave.transfers if one.is_running]

    def awaiting_space(self) -> list[int]:
        """Returns the bytes that remain of each catch-up that waits for disk space."""
        catch_ups = self._waves[TransferKind.CATCH_UP].transfers
        return [max(0, one.total_bytes - one.done_bytes) for one in catch_ups if one.awaits_space]

    def progress(self, kind: TransferKind) -> TransferProgress | None:
        """Returns the sum of the transfers of a kind, or None if there are none."""
        wave = self._waves[kind]
        if not wave.transfers:
            return None
        left = sum(max(0, one.total_bytes - one.done_bytes) for one in wave.transfers)
        running = sum(one.is_running for one in wave.transfers)
        return wave.meter.progress(
            wave.done_bytes,
            wave.done_bytes + left,
            running=running,
            waiting=len(wave.transfers) - running,
        )


def _now() -> float:
    return asyncio.get_running_loop().time()
