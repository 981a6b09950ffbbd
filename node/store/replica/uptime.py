"""Records when this node was running in a working cluster, and saves that with its clock.

An idle partition writes nothing, so its log does not show how long it has been idle. A new leader
takes that from here. Downtime, the loss of the majority and clock jumps all appear as gaps.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Callable

from cluster.api import Cluster, SavedTime
from cluster.interfaces import StorageError
from node.base.background.timing import every
from node.store.storage import keys

logger = logging.getLogger(__name__)

_TICK_MS = 500
_GAP_MS_MIN = 2_000  # A shorter interruption counts as uptime.
_STEP_BACK_MS_MIN = 5_000  # A smaller backward step of the clock is not reported.
_GAPS_MAX = 64  # Beyond this, the shortest gap is forgotten.
_SAVE_TICKS = 20  # A crash turns the time since the last save into downtime.
_ROOM_BYTES_MIN = 16 << 20
_VERSION = 1
_HEAD = struct.Struct("<Bqqq?q")  # version, SavedTime, the end of the uptime
_GAP = struct.Struct("<qq")


class Uptime:
    """Lists the gaps in this node's service, in cluster time. All time before its first start is
    a gap. `went_back` is called when that time has been set back, even across a restart."""

    def __init__(self, cluster: Cluster, went_back: Callable[[], None] = lambda: None) -> None:
        self._went_back = went_back
        self._cluster = cluster
        self._engine = cluster.platform.engine
        self._time = cluster.time
        self._until_ms = 0  # when the node was last known to be in service
        self._date_ms = 0  # the date that a record would have had then
        self._gaps: list[tuple[int, int]] = []  # (begin, end), oldest first
        data = self._engine.get(keys.UPTIME)
        if data and data[0] == _VERSION:
            _, *saved, self._until_ms = _HEAD.unpack_from(data)
            self._gaps = list(_GAP.iter_unpack(data[_HEAD.size :]))
            self._time.resume(SavedTime(*saved))

    def since_ms(self, time_ms: int) -> int:
        """Returns how long the node has been in service since the cluster time `time_ms`."""
        now_ms = self._time.now_ms()
        end_ms = now_ms if now_ms < self._until_ms + _GAP_MS_MIN else self._until_ms
        gaps = (min(end, end_ms) - max(begin, time_ms) for begin, end in self._gaps)
        return max(0, end_ms - time_ms - sum(gap_ms for gap_ms in gaps if gap_ms > 0))

    async def run(self) -> None:
        """Extends the uptime whenever the controller has a leader, and saves it periodically."""
        ticks = 0
        async for _ in every(_TICK_MS / 1000, at_once=True):
            if self._cluster.controller.leader_node:
                self._extend_to(self._time.now_ms())
            # Saving after 1, 2, 4, ... ticks lets even a node that keeps crashing gain uptime.
            is_early_save = ticks < _SAVE_TICKS and ticks.bit_count() == 1
            if is_early_save or ticks % _SAVE_TICKS == 0:
                self._save()
            ticks += 1

    def _extend_to(self, now_ms: int) -> None:
        date_ms = now_ms + self._time.ignored.ahead_ms
        if max(self._until_ms - now_ms, self._date_ms - date_ms) > _STEP_BACK_MS_MIN:
            self._went_back()
        self._date_ms = date_ms
        if now_ms < self._until_ms:
            self._gaps = [(begin, min(end, now_ms)) for begin, end in self._gaps if begin < now_ms]
        elif now_ms - self._until_ms >= _GAP_MS_MIN:
            self._gaps.append((self._until_ms, now_ms))
            if len(self._gaps) > _GAPS_MAX:
                self._gaps.remove(min(self._gaps, key=lambda gap: gap[1] - gap[0]))
        self._until_ms = now_ms

    def _save(self) -> None:
        head = _HEAD.pack(_VERSION, *self._time.own.save(), self._until_ms)
        try:
            if self._engine.room_bytes < _ROOM_BYTES_MIN:
                return  # A failed write would stop the node.
            batch = self._engine.new_batch()
            batch.put(keys.UPTIME, head + b"".join(_GAP.pack(*gap) for gap in self._gaps))
            self._engine.write(batch)
            self._cluster.request_flush()
        except StorageError as error:  # The next write of a replica stops the node.
            logger.warning("cannot save the node's time: %s", error)
