"""Keeps a planned promotion that cannot finish from leaving its source read-only."""

from __future__ import annotations

from collections.abc import Sequence

from node.messaging.mirrors.promotion import followed_groups
from node.messaging.mirrors.run import MirrorRun, PromotionStuck
from node.v1.mirror_feed_pb2 import ProgressResponse
from quorumq.v1.mirrors_pb2 import MirrorNote

STUCK_MS = 30_000  # An election or a restart at either site takes less.


class PromotionWatch:
    """Waits for the Raft groups that the mirror has now. Its questions raise PromotionStuck once
    the mirror has had problems for STUCK_MS."""

    def __init__(self, run: MirrorRun) -> None:
        self._run = run
        self._groups = self._followed()
        self._healthy_at_ms = run.context.now_ms()

    async def has_caught_up(self) -> bool:
        progress = await self._run.tools.board.everywhere(self._run.row)
        problems = self._track_problems(progress)
        return not problems and self._groups <= set(progress.current_group_ids)

    async def has_last_entries(self) -> bool:
        progress = await self._run.tools.board.everywhere(self._run.row)
        if self._groups <= set(progress.final_group_ids) and not _row_problems(self._run):
            return True  # The source is no longer needed, so it may have problems.
        self._track_problems(progress)
        return False

    def _followed(self) -> set[int]:
        return set(followed_groups(self._run.context.catalog, self._run.row.number))

    def _track_problems(self, progress: ProgressResponse) -> list[MirrorNote]:
        self._groups &= self._followed()
        now_ms = self._run.context.now_ms()
        problems = blocking_problems(self._run, progress)
        if not problems:
            self._healthy_at_ms = now_ms
        elif now_ms - self._healthy_at_ms > STUCK_MS:
            raise PromotionStuck(first_problem(problems))
        return problems


def blocking_problems(run: MirrorRun, progress: ProgressResponse) -> list[MirrorNote]:
    """Returns what keeps a standby from getting all the data of its source."""
    problems = [*_row_problems(run), *progress.mirror.problems]
    groups = set(followed_groups(run.context.catalog, run.row.number))
    if leaderless := len(groups - set(progress.group_ids)):
        text = f"{leaderless} partitions or shared groups have no leader here"
        problems.append(MirrorNote(message=text))
    return problems


def first_problem(problems: Sequence[MirrorNote]) -> str:
    return f"{problems[0].subject}: {problems[0].message}".removeprefix(": ") if problems else ""


def _row_problems(run: MirrorRun) -> list[MirrorNote]:
    found = run.context.catalog.row_problems(run.row.number, 1)
    return [MirrorNote(subject=one.subject, message=one.message) for one in found]
