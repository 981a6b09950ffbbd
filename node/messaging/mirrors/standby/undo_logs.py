"""Truncates the undo logs of a standby's partitions, as the mirror as a whole becomes complete.

node/partition/mirrors/undo_log.py explains why a standby keeps them. Each node asks all others how
far they have copied, and truncates the logs of the partitions that it leads.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from cluster import features
from cluster.api import RaftRefused
from node.base.background.timing import every
from node.base.work.pace import paced
from node.messaging.mirrors.context import OWN_STAMP, MirrorContext
from node.messaging.mirrors.progress import CLOCK_SKEW_MS, Progress
from node.messaging.mirrors.run import MirrorRun
from node.partition.commands import TruncateUndoLog
from node.store.replica import codec
from node.store.replica.local import LocalReplica

_INTERVAL_S = 2.0
_REST_MS_MIN = 15_000  # about the time that the mirror needs to become complete
# A part that lags the others by more than this no longer holds back their logs, which keep consumed
# records on the disk, and make a promotion repeat work.
_LAG_MS_MAX = 900_000
_LAG_MS_MAX_IF_SHORT_OF_SPACE = 60_000


@dataclass(slots=True)
class _Completeness:
    """All parts are complete up to `until_ms`. Logs are truncated up to `overdue_ms` regardless.

    `overrun` then reports that time as one of a full copy, so that neither the status nor a forced
    promotion claims completeness before the lagging part has reached it.
    """

    until_ms: int = 0
    overdue_ms: int = 0
    overrun: Progress = field(default_factory=Progress)


def due_start(context: MirrorContext, local: LocalReplica) -> TruncateUndoLog | None:
    """Returns the command that gives a copy its undo log, unless it has one or cannot have one."""
    is_supported = context.catalog.counters.machine_version >= features.UNDO_LOGS
    is_due = is_supported and local.store.machine.mirror.undo_log is None
    return TruncateUndoLog(OWN_STAMP, 0, context.now_ms()) if is_due else None


class UndoLogTruncator:
    """Serves all mirrors of this node."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._mirrors: dict[int, _Completeness] = {}  # by number
        context.router.instances.passive_rests.append(self._time_to_work_ms)

    async def serve(self, run: MirrorRun, parts: dict[int, Progress]) -> None:
        """Runs until it is cancelled. `parts` are those of the mirror's followers on this node."""
        context = self._context
        for number in self._mirrors.keys() - context.catalog.mirrors.keys():
            del self._mirrors[number]
        known = self._mirrors.setdefault(run.row.number, _Completeness())
        with run.showing(known.overrun):
            async for _ in every(_INTERVAL_S):
                progress = await run.tools.board.everywhere(run.row)
                if set(context.followed_groups(run.row.number)) <= set(progress.group_ids):
                    known.until_ms = progress.complete_until_ms
                known.overdue_ms = self._overdue_ms(parts)
                async for local in paced(context.router.led()):
                    self._truncate(local)

    def _overdue_ms(self, parts: dict[int, Progress]) -> int:
        now_ms = self._context.now_ms()
        newest_ms = max((part.complete_until_ms(now_ms) for part in parts.values()), default=0)
        is_short = self._context.router.is_short_of_space
        return newest_ms - (_LAG_MS_MAX_IF_SHORT_OF_SPACE if is_short else _LAG_MS_MAX)

    def _truncate(self, local: LocalReplica) -> None:
        """Proposes without waiting. If the command is lost, it is due again at the next check."""
        table = local.store.machine.mirror
        if (log := table.undo_log) is None or log.is_empty or table.copy_index:
            return
        topic = self._context.catalog.topic(local.topic)
        if topic is None or (known := self._mirrors.get(topic.mirror)) is None:
            return
        now_ms = self._context.now_ms()
        until_ms = max(known.until_ms, known.overdue_ms)
        if log.began_at_ms > now_ms + CLOCK_SKEW_MS:
            until_ms = 0  # The clock was set back, so the command only dates the period anew.
        elif not log.began_at_ms <= until_ms <= now_ms:
            return
        elif known.until_ms < log.began_at_ms and not log.previous.is_empty:
            known.overrun.copied_at_ms = max(known.overrun.copied_at_ms, log.began_at_ms)
        command = TruncateUndoLog(OWN_STAMP, min(until_ms, log.began_at_ms), now_ms)
        with suppress(RaftRefused):
            future = local.group.propose(codec.encode(command), expected_term=local.group.term)
            future.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _time_to_work_ms(self, local: LocalReplica) -> float:
        """Returns for how long an instance may be unloaded. While the mirror is not advancing, the
        pauses grow."""
        self._truncate(local)
        log = local.store.machine.mirror.undo_log
        if log is None or log.is_empty:
            return inf
        return max(_REST_MS_MIN, self._context.now_ms() - log.began_at_ms)
