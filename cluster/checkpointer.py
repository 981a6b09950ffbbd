"""Schedules and writes checkpoints of the state machines.

A checkpoint is triggered by the entries or bytes applied, by the replay work of a restart, or by
the space that it would free. It is built and written in slices between turns. The last batch
activates it, compacts the log and deletes entries, so a crash before then leaves the previous
checkpoint intact.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from heapq import nlargest

from cluster.group import OF_ONE_GROUP, Group
from cluster.host_options import HostOptions
from cluster.interfaces import Engine
from cluster.pages import PAGE
from cluster.tasks import TaskGroup

logger = logging.getLogger(__name__)

_DELETED_RANGES_PER_BATCH = 500  # ranges of entries
_SWEEP_TICKS = 200  # a sweep visits every group once within this time
_SWEEP_INTERVAL_TICKS = 20  # the minimum even for few groups, since a visit may take a millisecond
_REPLAY_CHECK_TICKS = 10  # between estimates of a restart's replay work
CHECKPOINTS_AT_ONCE = 50  # started after one such estimate
SLICE_BYTES = 1 << 20  # a batch is written when it reaches this size
_PAGE_BYTES, _PAGE_SLICE_BYTES = 512, 32 << 10  # Dozens of small pages make one step.
_PRESSURE_PAUSE_S = 0.02


class Checkpointer:
    def __init__(
        self,
        engine: Engine,
        tasks: TaskGroup,
        options: HostOptions,
        failed: Callable[[Group, BaseException], None],
    ) -> None:
        """`failed` is called to stop a replica that cannot continue."""
        self._engine = engine
        self._tasks = tasks
        self._options = options
        self._failed = failed
        self._sweep_queue: list[Group] = []
        self.has_applied = False  # entries were applied since replay was last within its limit
        self._ticks = 0

    def consider(self, group: Group) -> None:
        """Starts a checkpoint if one is due and none is in progress."""
        if group.checkpointing or group.failure is not None:
            return
        due = (
            group.entries_since_checkpoint >= self._options.checkpoint_entries_max
            or group.bytes_since_checkpoint >= self._options.checkpoint_bytes_max
            or group.snapshots.is_checkpoint_requested
        )
        if due:
            self.begin(group)

    def tick(self, groups: Mapping[int, Group]) -> None:
        self._ticks += 1
        if self.has_applied and self._ticks % _REPLAY_CHECK_TICKS == 0:
            self._limit_replay(groups)
        self.sweep(groups)

    def _limit_replay(self, groups: Mapping[int, Group]) -> None:
        """Checkpoints the groups with the most entries to replay, until the total is in bounds.

        A hundred busy groups make a restart slow even if each is within its own limits. So do
        10,000 groups with three entries each, but their checkpoints take 0.2 s, so only a few start
        at a time.
        """
        left = [group for group in groups.values() if group.failure is None]
        excess = sum([group.replay_entries for group in left]) - self._options.replay_entries_max
        self.has_applied = excess > 0
        if excess <= 0:
            return
        for group in nlargest(CHECKPOINTS_AT_ONCE, left, key=lambda group: group.replay_entries):
            excess -= group.replay_entries
            if not group.checkpointing:
                self.begin(group)
            if excess <= 0:
                return

    def sweep(self, groups: Mapping[int, Group]) -> None:
        """Checks a few groups for space that a checkpoint would free. A group without new appends
        reaches no other limit, and would keep its trimmed entries forever."""
        if not self._sweep_queue and self._ticks % _SWEEP_INTERVAL_TICKS == 0:
            self._sweep_queue = list(groups.values())
        for group in self._sweep_queue[: len(groups) // _SWEEP_TICKS + 1]:
            if group.log.log_bytes <= self._options.trimmed_bytes_max:
                continue  # a cheap test, since thousands of groups may be almost empty
            if group.checkpointing or group.failure is not None:
                continue
            try:
                trimmed_bytes = group.trimmed_bytes(tail_bytes_max=self._options.tail_bytes_max)
            except OF_ONE_GROUP as error:
                self._failed(group, error)
                continue
            if trimmed_bytes > self._options.trimmed_bytes_max:
                self.begin(group)
        del self._sweep_queue[: len(groups) // _SWEEP_TICKS + 1]

    def renew(self, group: Group) -> None:
        """Rewrites a corrupt checkpoint completely from memory. While another checkpoint is in
        progress it does nothing, and a later call has to retry."""
        if group.checkpointing or group.failure is not None:
            return
        logger.warning("group %d: its checkpoint is damaged and is written again", group.group_id)
        group.machine.mark_all_changed()
        self.begin(group)

    def begin(self, group: Group, freezing: Callable[[], None] | None = None) -> asyncio.Task[None]:
        """Starts a checkpoint. `freezing` is called while the machine is in the state that the
        checkpoint will hold."""
        group.checkpointing = True
        return self._tasks.start(self._build(group, freezing), name=f"checkpoint-{group.group_id}")

    async def checkpoint(self, group: Group, freezing: Callable[[], None]) -> None:
        """Returns when the stored checkpoint has the state in which `freezing` was called, or a
        later one, or when the replica has stopped."""
        while group.checkpointing:  # noqa: ASYNC110 (a catch-up sets it too, and sends no event)
            await asyncio.sleep(_PRESSURE_PAUSE_S)
        if group.checkpoint_index == group.applied_index:
            freezing()
        else:
            await asyncio.shield(self.begin(group, freezing))

    async def _build(self, group: Group, freezing: Callable[[], None] | None) -> None:
        try:
            if group.failure is None:
                if freezing is not None:
                    freezing()
                await self._write(group)
        except OF_ONE_GROUP as error:
            self._failed(group, error)
        finally:
            group.checkpointing = False

    async def _write(self, group: Group) -> None:
        """Builds and writes a checkpoint. The task runs between turns, when the machine and the
        core are always at the same index."""
        # Frequent checkpoints must not shorten the log from which a restarted replica catches up.
        is_early = group.snapshots.is_checkpoint_requested
        kept_entries = self._options.checkpoint_entries_max if is_early else 0
        meta, frozen = group.freeze()
        group.snapshots.is_checkpoint_requested = False
        batch, size, page_bytes = self._engine.new_batch(), 0, 0
        group.snapshots.abandon(batch)
        for name, data in frozen.changed_segments():
            group.snapshots.stage(batch, [(name, data)])
            if name.startswith(PAGE):
                page_bytes += len(data or b"") + _PAGE_BYTES
                if page_bytes < _PAGE_SLICE_BYTES:
                    continue
            else:
                size += len(data or b"")
            page_bytes = 0
            if size >= SLICE_BYTES:
                self._engine.write(batch)
                batch, size = self._engine.new_batch(), 0
            await yield_until_writable(self._engine)
            if group.failure is not None:
                return  # the replica may have been deleted, so nothing more may be written
        group.put_checkpoint(
            batch, meta, tail_bytes_max=self._options.tail_bytes_max, kept_entries=kept_entries
        )
        self._engine.write(batch)
        await self._delete_finished(group)

    async def _delete_finished(self, group: Group) -> None:
        """Deletes entries that the checkpoint covers and no replica needs from the log. Otherwise
        the commands between retained records would be kept as long as those records."""
        while True:
            await yield_until_writable(self._engine)
            if group.failure is not None:
                return
            batch = self._engine.new_batch()
            if not group.delete_finished(batch, count_max=_DELETED_RANGES_PER_BATCH):
                return
            self._engine.write(batch)


async def yield_until_writable(engine: Engine) -> None:
    """Yields to other work between two slices of at most 5 ms. It also waits while the engine is
    under pressure, because another write would block the event loop."""
    pause_s = 0.0
    while pause_s == 0.0 or engine.pressure >= 1.0:
        await asyncio.sleep(pause_s)
        pause_s = _PRESSURE_PAUSE_S
