"""Builds the status of a mirror from its catalog row and the progress that the nodes report."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

from node.base.background.timing import wait_at_most
from node.messaging.mirrors import notices
from node.messaging.mirrors.failback.extents import Extents
from node.messaging.mirrors.failback.replacement import conflicting_names, is_conflict
from node.messaging.mirrors.progress import LISTED_MAX
from node.messaging.mirrors.run import NOTHING_MATCHES, MirrorRun, MirrorTools, SourceError
from node.messaging.mirrors.standby.driver import REPLACE_FLAG, is_listed, with_own_records
from node.messaging.mirrors.standby.link import Connect, SourceLink, shown_peer
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.mirrors.model import (
    COPYING_PHASES,
    FOLLOWING_PHASES,
    OUTGOING_PHASES,
    MirrorPhase,
    StoredMirror,
)
from node.store.metadata.mirrors.selection import selection_of
from node.store.metadata.mirrors.tables import RowProblem
from node.v1.mirror_feed_pb2 import ProgressResponse, StandbyPosition
from quorumq.v1 import mirrors_pb2 as pb

_COMPARE_TIMEOUT_S = 4.0
_STATES = {
    MirrorPhase.RUNNING: pb.MIRROR_STATE_RUNNING,
    MirrorPhase.PAUSED: pb.MIRROR_STATE_PAUSED,
    MirrorPhase.DRAINING: pb.MIRROR_STATE_DRAINING,
    MirrorPhase.HALTING: pb.MIRROR_STATE_PROMOTING,
    MirrorPhase.RELEASING: pb.MIRROR_STATE_PROMOTING,
    MirrorPhase.PROMOTED: pb.MIRROR_STATE_PROMOTED,
    MirrorPhase.DELETING: pb.MIRROR_STATE_DELETING,
    MirrorPhase.OUTGOING: pb.MIRROR_STATE_OUTGOING,
    MirrorPhase.HANDED_OVER: pb.MIRROR_STATE_HANDED_OVER,
}


async def describe(tools: MirrorTools, row: StoredMirror) -> pb.Mirror:
    """Returns the status of a mirror in any phase."""
    catalog = tools.context.catalog
    status = pb.Mirror() if row.phase in OUTGOING_PHASES else await _describe_incoming(tools, row)
    status.name = row.name
    status.state = _STATES[row.phase]
    status.created_at_ms = row.created_at_ms
    status.config.ParseFromString(row.config)
    status.config.DiscardUnknownFields()  # The stored label is not part of the public message.
    status.peer_cluster_id = shown_peer(row)
    status.topics = row.topics
    status.set_aside_topics = row.set_aside_topics
    if row.phase is MirrorPhase.HANDED_OVER:
        status.notices.append(await notices.handed_over(catalog, row))
    if row.phase in FOLLOWING_PHASES:
        status.notices.extend(notices.unconfirmed_plaintext(row))
        if tools.context.is_inherited(row):
            status.notices.add(message=notices.INHERITED)
    status.notices.extend(notices.set_aside_topics(row))
    _add_notices_up_to_limit(status, notices.kept_topics(catalog, row))
    if row.phase is MirrorPhase.RUNNING:  # Any report is that of a cancelled promotion.
        status.notices.extend(pb.MirrorPromotion.FromString(row.promotion).notes)
    elif row.promotion:
        status.promotion.ParseFromString(row.promotion)
        status.promotion.ClearField("consent")
        status.is_lag_unknown |= status.promotion.is_forced
    return status


async def report_losses(tools: MirrorTools, row: StoredMirror, report: pb.MirrorPromotion) -> None:
    """Adds to `report` what a forced promotion of the mirror would lose now."""
    progress = await _collect_progress(tools, row)
    status = progress.mirror
    _add_stored_problems(status, tools.context.catalog, row)
    _add_notice_if_nothing_matches(status, tools, row)
    # A drain does not know the age of the messages that it has not received.
    is_drain = pb.MirrorConfig.FromString(row.config).drain
    report.complete_until_ms = 0 if status.is_copying or is_drain else progress.complete_until_ms
    report.missing_records = status.lag_records
    report.parts.extend(part for part in status.parts if part.lag_ms)
    report.notes.extend([*status.problems, *status.notices][:LISTED_MAX])


async def add_own_records(
    status: pb.Mirror, run: MirrorRun, extents: Extents, connect: Connect
) -> None:
    """Extends the problem of each conflicting topic with the records that exist only in this
    cluster. This asks the source, and adds nothing if the source does not answer in time."""
    row = run.row
    if not _is_standby(row) or run.context.is_inherited(row):
        return
    stored = run.context.catalog.row_problems(row.number, LISTED_MAX)
    topic_problems = [problem for problem in stored if problem.subject.startswith("topic ")]
    topic_ids = {problem.subject: problem.topic_id for problem in topic_problems}

    async def compare_with_source() -> None:
        async with SourceLink(run, connect) as link:
            names = conflicting_names(topic_problems)
            own_records = await extents.own_records(link, row.peer_cluster_id, names)
        for problem in status.problems:
            topic_id = topic_ids.get(problem.subject, "")
            if topic_id in own_records:
                problem.message = with_own_records(problem.message, own_records[topic_id])

    if any(topic_ids.values()):
        with suppress(SourceError):  # The status already shows this error as a problem.
            await wait_at_most(_COMPARE_TIMEOUT_S, compare_with_source())


def _is_standby(row: StoredMirror) -> bool:
    """Returns whether the mirror still follows its source, and that is a quorumq cluster."""
    return bool(row.peer_cluster_id) and row.phase in FOLLOWING_PHASES


async def _describe_incoming(tools: MirrorTools, row: StoredMirror) -> pb.Mirror:
    """Returns the lag, problems and notices of a mirror that copies into this cluster."""
    catalog = tools.context.catalog
    progress = await _collect_progress(tools, row)
    status = progress.mirror
    if row.is_replacing and row.phase in COPYING_PHASES:
        problems = []  # The replacement is about to resolve them.
    else:
        problems = _add_stored_problems(status, catalog, row)
    _add_notice_if_nothing_matches(status, tools, row)
    if _is_standby(row):
        if not status.is_copying and selection_of(row.config).includes_security:
            status.notices.extend(notices.local_logins(catalog, row))
        _add_notices_up_to_limit(status, notices.retained_copies(catalog, row))
    if row.phase in FOLLOWING_PHASES and any(map(is_conflict, problems)):
        status.notices.add(
            message=f"`quorumq mirror resume {row.name} {REPLACE_FLAG}` sets aside the topics"
            " that are in the way, and deletes such definitions"
        )
    return status


async def _collect_progress(tools: MirrorTools, row: StoredMirror) -> ProgressResponse:
    """Adds up the progress of all nodes. A standby also counts as `is_copying` while it has work
    that no node reports."""
    progress = await tools.board.everywhere(row)
    status = progress.mirror
    status.is_lag_unknown = row.phase is MirrorPhase.PAUSED or bool(status.problems)
    if _is_standby(row):
        leaderless = set(tools.context.followed_groups(row.number)) - set(progress.group_ids)
        if tools.context.is_inherited(row):
            status.is_copying = True  # Nothing asks the source what is missing.
            status.is_lag_unknown = True
        elif leaderless:
            text = f"{len(leaderless)} partitions or shared groups are waiting for a leader"
            status.notices.add(message=text)
            status.is_copying = True
            status.is_lag_unknown = True
        _add_catalog_progress(status, row)
    elif status.is_copying and not status.lag_records:
        status.is_lag_unknown = True  # The driver has started, but has counted nothing yet.
    return progress


def _add_catalog_progress(status: pb.Mirror, row: StoredMirror) -> None:
    """Shows whether a standby is still copying the source's catalog."""
    position = StandbyPosition.FromString(row.position)
    if not is_listed(position) or position.rescans != row.rescans or position.needs_survey:
        status.is_copying = True
    if row.is_replacing:
        status.notices.add(message="what conflicts with the source is being replaced")
        status.is_copying = True


def _add_stored_problems(
    status: pb.Mirror, catalog: TopicCatalog, row: StoredMirror
) -> list[RowProblem]:
    """Adds as many of the problems in the catalog as the status can list, and returns those."""
    room = max(0, LISTED_MAX - len(status.problems))
    problems = catalog.row_problems(row.number, room)
    for problem in problems:
        status.problems.add(subject=problem.subject, message=problem.message)
    return problems


def _add_notice_if_nothing_matches(
    status: pb.Mirror, tools: MirrorTools, row: StoredMirror
) -> None:
    if status.is_copying or status.problems or status.parts:
        return
    has_searched_source = _is_standby(row) or row.phase in COPYING_PHASES
    if has_searched_source and MirrorRun(tools, row).has_no_copies:
        status.notices.add(message=NOTHING_MATCHES)


def _add_notices_up_to_limit(status: pb.Mirror, notes: Iterable[pb.MirrorNote]) -> None:
    room = max(0, LISTED_MAX - len(status.notices))
    status.notices.extend(islice(notes, room))
