"""Decides whether the promotion of a mirror may begin and end.

A promotion subjects the copied topics to this cluster's retention and expiry, which must not delete
data without a confirmation. A planned promotion that cannot finish is cancelled, because it would
leave its source read-only. A *drain* is a mirror that removes the messages from its source.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.base.consent import flag_needed, is_covered, require_consent, warn_of_time
from node.base.impact_text import described_loss
from node.base.rpc.call import Deadline
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.progress import CLOCK_SKEW_MS
from node.messaging.mirrors.run import MirrorRun, PromotionStuck
from node.messaging.policies.service import identity_of
from node.store.metadata.drained_queues import drained_subscriptions
from node.store.metadata.mirrors.model import FOLLOWING_PHASES, StoredMirror
from node.store.metadata.policies.matching import policies_of
from node.v1.mirror_feed_pb2 import ProgressResponse, StandbyPosition
from quorumq.v1.mirrors_pb2 import MirrorNote, MirrorPromotion, PromoteMirrorRequest
from quorumq.v1.policies_pb2 import Policy, PolicyImpact

_ESTIMATE_TIMEOUT_S = 4.0  # A partition without a leader must not delay a failover for long.
STUCK_MS = 30_000  # An election or a restart at either site takes less.


async def promotion_impact(
    context: MirrorContext, row: StoredMirror, expected: list[Policy] | None = None
) -> PolicyImpact | None:
    """Estimates what retention and expiry here would delete once the mirror ends, apart from the
    effect of the `expected` policies. Returns None if it has ended."""
    deadline = Deadline(_ESTIMATE_TIMEOUT_S)
    if row.phase not in FOLLOWING_PHASES:
        return None
    if drained := drained_subscriptions(row.position):
        return await context.arrivals.of_ended_drain(sorted(drained), deadline)
    copies = context.copies(row.number)
    impact = await context.arrivals.of_copies(copies, row.topics, deadline, expected)
    if warning := _time_warning(context, row):
        warn_of_time(impact, warning)
    return impact


def _time_warning(context: MirrorContext, row: StoredMirror) -> str:
    """Says why this cluster's time may be ahead of that by which the source dated its records."""
    if not row.peer_cluster_id:  # The records of another kind of broker are dated here.
        return ""
    time = context.cluster.time
    if ahead_ms := StandbyPosition.FromString(row.position).ahead_ms:
        cause = f"this cluster's time was {ahead_ms // 1000:,} s ahead of its source's"
    elif abs(time.jump_ms) > CLOCK_SKEW_MS and not time.may_be_downtime:
        cause = f"this cluster's clocks have just jumped by {abs(time.jump_ms) // 1000:,} s"
    else:
        return ""
    return f"{cause}, so delays, TTLs and retention may end that much too early"


async def require_promotion_consent(
    context: MirrorContext, row: StoredMirror, request: PromoteMirrorRequest
) -> None:
    """Raises RequestRefused if a promotion would delete data that exists nowhere else without
    consent, or more than the consent that it has covers.

    After a planned promotion, the source still has the data unless it was drained.
    """
    if request.allow_data_loss:
        return
    if not request.consent and (warning := _time_warning(context, row)):
        raise flag_needed(warning)
    is_last_copy = request.force or drained_subscriptions(row.position)
    if (is_last_copy or request.consent) and (impact := await _own_impact(context, row)):
        require_consent(request, impact, "this promotion")


async def review_copied_rest(run: MirrorRun, report: MirrorPromotion) -> None:
    """Repeats the check for data loss, since more messages may have arrived during the promotion.
    Raises PromotionStuck."""
    is_limited = report.consent and not report.allow_data_loss
    impact = await _own_impact(run.context, run.current) if run.config.drain or is_limited else None
    if impact is None or not impact.may_delete_data:
        return
    text = f"the promotion {described_loss(impact)}"
    if run.config.drain:
        text = f"unless the queues are used in time, the end of the drain {described_loss(impact)}"
    if not (report.allow_data_loss or (report.consent and is_covered(report.consent, impact))):
        raise PromotionStuck(f"{text}; promote it again to confirm that")
    report.notes.add(message=text)


async def _own_impact(context: MirrorContext, row: StoredMirror) -> PolicyImpact | None:
    """Leaves out what the source would have deleted too. That grows with every second in which
    records age, and must not stop a failover."""
    catalog = context.catalog
    copied = [
        policy
        for policy in policies_of(catalog).policies
        if catalog.is_copied(row.number, catalog.object_by_name(*identity_of(policy)))
    ]
    return await promotion_impact(context, row, copied)


class PromotionWatch:
    """Checks the progress of the Raft groups that the mirror has now. Its methods raise
    PromotionStuck once the mirror has had problems for STUCK_MS."""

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
        return set(self._run.context.followed_groups(self._run.row.number))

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
    groups = set(run.context.followed_groups(run.row.number))
    if leaderless := len(groups - set(progress.group_ids)):
        text = f"{leaderless} partitions or shared groups have no leader here"
        problems.append(MirrorNote(message=text))
    return problems


def first_problem(problems: Sequence[MirrorNote]) -> str:
    return f"{problems[0].subject}: {problems[0].message}".removeprefix(": ") if problems else ""


def _row_problems(run: MirrorRun) -> list[MirrorNote]:
    found = run.context.catalog.row_problems(run.row.number, 1)
    return [MirrorNote(subject=one.subject, message=one.message) for one in found]
