"""Collects how far each part of a mirror has got, from the nodes that copy the parts.

A mirror's tasks restart whenever its `revision` changes, so parts of an earlier revision may still
be listed. Only a mirror whose source is a quorumq cluster has a `peer_cluster_id`.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from cluster.api import peer_method
from node.base.rpc.fan_out import ask_each
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.pull_stream import HEARTBEAT_S, SILENCE_S_MAX
from node.store.metadata.mirrors.model import COPYING_PHASES, MirrorPhase, StoredMirror
from node.v1 import mirror_feed_pb2 as own
from quorumq.v1 import mirrors_pb2 as pb

LISTED_MAX = 100
CLOCK_SKEW_MS = 10_000  # A stored time that is further ahead dates from before a clock correction.
_PROGRESS = peer_method("mirror.progress", own.ProgressRequest, own.ProgressResponse)
_ASK_TIMEOUT_S = 2.0
_QUIET_MS = 3_000  # A shorter silence of the source is normal, and is not shown as lag.
# A source's node may answer for so long before it notices that a leader has been replaced.
_UNNOTICED_MS = int((SILENCE_S_MAX + 2 * HEARTBEAT_S) * 1000)


@dataclass(slots=True, eq=False)
class Progress:
    """Describes a partition, a shared group, a queue, or the whole mirror if `subject` is empty.

    The part has all that the source had at `behind_since_ms`. While that is None, it has all that
    the source had `silence_ms()` ago. `problem` says why it has stopped.
    """

    subject: str = ""
    behind_since_ms: int | None = None
    lag_records: int = 0
    next_offset: int = 0
    problem: str = ""
    notice: str = ""
    is_copying: bool = False  # It is making a full copy, not following changes.
    copied_at_ms: int = 0  # the time of the latest full copy
    group_id: int = 0  # the Raft group whose leader follows a quorumq source
    is_current: bool = False  # It has reached the end that the source had when it began to follow.
    is_final: bool = False  # It has the source's last data, in a planned promotion.
    silence_ms: Callable[[], int] = int  # the time since the source was heard; by default 0
    quiet_ms: int = _QUIET_MS  # the silence that is not shown as lag

    def complete_until_ms(self, now_ms: int) -> int:
        return now_ms - self.silence_ms() if self.behind_since_ms is None else self.behind_since_ms

    def lag_ms(self, now_ms: int) -> int:
        lag_ms = max(0, now_ms - self.complete_until_ms(now_ms))
        return 0 if self.behind_since_ms is None and lag_ms < self.quiet_ms else lag_ms

    def fail(self, problem: str, now_ms: int) -> None:
        self.behind_since_ms = self.complete_until_ms(now_ms)
        self.problem = problem


class ProgressBoard:
    """Holds the parts that this node copies. Their owners add and remove them."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._parts: dict[int, dict[Progress, int]] = {}  # by mirror, each with its revision
        context.cluster.calls.serve(_PROGRESS, self._serve)

    def add(self, row: StoredMirror, part: Progress) -> None:
        self._parts.setdefault(row.number, {})[part] = row.revision

    def remove(self, row: StoredMirror, part: Progress) -> None:
        del self._parts[row.number][part]
        if not self._parts[row.number]:
            del self._parts[row.number]

    async def _serve(self, request: own.ProgressRequest) -> own.ProgressResponse:
        response = self.here(request.mirror, request.revision)
        response.mirror.is_copying |= self._awaits_driver(request.mirror)
        return response

    def _awaits_driver(self, mirror: int) -> bool:
        """Returns whether this node has yet to start the driver for another kind of broker."""
        row = self._context.catalog.mirrors.get(mirror)
        if row is None or row.peer_cluster_id or row.phase not in COPYING_PHASES:
            return False
        is_begun = row.revision in self._parts.get(mirror, {}).values()
        return self._context.cluster.machine.is_leader and not is_begun

    def here(self, mirror: int, revision: int = 0) -> own.ProgressResponse:
        """Describes this node's parts. Only those of `revision` count as current or final."""
        parts = self._parts.get(mirror, {})
        now_ms = self._context.now_ms()
        of_revision = [part for part, part_revision in parts.items() if part_revision == revision]
        copy_times = (p.copied_at_ms for p in parts if p.copied_at_ms <= now_ms + CLOCK_SKEW_MS)
        response = own.ProgressResponse(
            group_ids=(part.group_id for part in parts if part.group_id),
            final_group_ids=(part.group_id for part in of_revision if part.is_final),
            current_group_ids=(part.group_id for part in of_revision if part.is_current),
            copied_at_ms=max(copy_times, default=0),
            complete_until_ms=min((p.complete_until_ms(now_ms) for p in parts), default=now_ms),
        )
        status = response.mirror
        status.lag_records = sum(part.lag_records for part in parts)
        status.lag_ms = max((part.lag_ms(now_ms) for part in parts), default=0)
        status.is_copying = any(part.is_copying for part in parts)
        status.problems.extend(_notes((part.subject, part.problem) for part in parts))
        status.notices.extend(_notes((part.subject, part.notice) for part in parts))
        named = (part for part in parts if part.subject)
        for part in heapq.nlargest(LISTED_MAX, named, key=lambda one: one.lag_ms(now_ms)):
            status.parts.add(
                subject=part.subject,
                lag_records=part.lag_records,
                lag_ms=part.lag_ms(now_ms),
                next_offset=part.next_offset,
            )
        return response

    async def everywhere(self, row: StoredMirror) -> own.ProgressResponse:
        """Returns the combined progress of all nodes that answer."""
        cluster = self._context.cluster
        router = self._context.router
        request = own.ProgressRequest(mirror=row.number, revision=row.revision)

        async def ask(node_id: int) -> own.ProgressResponse | None:
            return await cluster.calls.try_ask(node_id, _PROGRESS, request, _ASK_TIMEOUT_S)

        nodes = [one.node_id for one in cluster.catalog.members() if router.reaches(one.node_id)]
        answers = [answer for answer in await ask_each(nodes, ask) if answer is not None]
        total = _combined(answers)
        if row.phase is MirrorPhase.PAUSED and not total.group_ids:
            total.complete_until_ms = 0  # Nothing has asked the source since the pause.
        elif row.peer_cluster_id:
            total.complete_until_ms -= _UNNOTICED_MS
        return total


def _combined(answers: list[own.ProgressResponse]) -> own.ProgressResponse:
    """Merges the answers of the nodes, and lists the parts that lag most."""
    total = own.ProgressResponse()
    for answer in answers:
        total.group_ids.extend(answer.group_ids)
        total.current_group_ids.extend(answer.current_group_ids)
        total.final_group_ids.extend(answer.final_group_ids)
    total.copied_at_ms = max(answer.copied_at_ms for answer in answers)
    total.complete_until_ms = min(answer.complete_until_ms for answer in answers)

    mirrors = [answer.mirror for answer in answers]
    status = total.mirror
    status.lag_records = sum(mirror.lag_records for mirror in mirrors)
    status.lag_ms = max(mirror.lag_ms for mirror in mirrors)
    is_behind_latest_copy = total.copied_at_ms > total.complete_until_ms
    status.is_copying = is_behind_latest_copy or any(mirror.is_copying for mirror in mirrors)

    problems = (note for mirror in mirrors for note in mirror.problems)
    status.problems.extend(_notes((note.subject, note.message) for note in problems))
    notices = (note for mirror in mirrors for note in mirror.notices)
    status.notices.extend(_notes((note.subject, note.message) for note in notices))
    parts = [part for mirror in mirrors for part in mirror.parts]
    parts.sort(key=lambda part: (-part.lag_ms, part.subject))
    status.parts.extend(parts[:LISTED_MAX])
    return total


def _notes(notes: Iterable[tuple[str, str]]) -> list[pb.MirrorNote]:
    """Converts (subject, message) pairs. A message about the whole mirror, whose subject is empty,
    is not repeated for its parts."""
    distinct = sorted({(subject, text) for subject, text in notes if text})
    general = {text for subject, text in distinct if not subject}
    kept = [(subject, text) for subject, text in distinct if not subject or text not in general]
    return [pb.MirrorNote(subject=subject, message=text) for subject, text in kept[:LISTED_MAX]]
