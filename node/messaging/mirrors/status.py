"""Describes a mirror to its operators."""

from __future__ import annotations

import heapq
from contextlib import suppress
from itertools import islice

from node.base.background.timing import wait_at_most
from node.base.work.runners import PacedItems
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
    SET_ASIDE_NAMESPACE,
    MirrorPhase,
    StoredMirror,
)
from node.store.metadata.mirrors.selection import selection_of
from node.store.metadata.mirrors.tables import NOTE
from node.store.metadata.topics.model import RETAINED_TOPIC, Topic
from node.v1.mirror_feed_pb2 import StandbyPosition
from quorumq.v1 import mirrors_pb2 as pb

_COMPARE_S = 4.0
_EXAMINED_MAX, _EXAMINED_PER_STEP = 2_000, 100  # shared topics, for one status
_HANDED_OVER = (
    "read-only like all that the standby has taken over; to fail back, create a mirror of the"
    " standby here, or delete this mirror to let both clusters accept writes"
)
_NOTHING_HANDED_OVER = (
    "none of its topics is left here, but new ones that it selects would be read-only; delete this"
    " mirror unless you want that"
)
_OLDER_SOURCE = (
    "the source runs an older release, so it is copied at intervals and cannot stop its clients;"
    " stop them before a promotion, or upgrade it"
)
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


async def describe(
    tools: MirrorTools, row: StoredMirror, report: pb.MirrorPromotion | None = None
) -> pb.Mirror:
    """Returns a mirror's status, and fills `report` with what a forced promotion would give up."""
    catalog, shown = tools.context.catalog, pb.Mirror()
    if row.phase not in OUTGOING_PHASES:
        shown = await _describe_copying(tools, row, report)
    elif row.phase is MirrorPhase.HANDED_OVER:
        subject = await _handed_over_subject(catalog, row)
        shown.notices.add(
            subject=subject, message=_HANDED_OVER if subject else _NOTHING_HANDED_OVER
        )
    if row.set_aside_topics:
        shown.notices.add(
            message=f"{row.set_aside_topics} topics that the source has deleted or replaced, or"
            " that --replace has displaced, are kept for a while in the namespace"
            f" {SET_ASIDE_NAMESPACE}"
        )
    _add_kept_topics(catalog, row, shown)
    shown.name = row.name
    shown.state = _STATES[row.phase]
    shown.created_at_ms = row.created_at_ms
    shown.config.ParseFromString(row.config)
    shown.peer_cluster_id = shown_peer(row)
    shown.topics, shown.set_aside_topics = row.topics, row.set_aside_topics
    if row.phase is MirrorPhase.RUNNING:  # Only a cancelled promotion has left a report.
        shown.notices.extend(pb.MirrorPromotion.FromString(row.promotion).notes)
    elif row.promotion:
        shown.promotion.ParseFromString(row.promotion)
    return shown


async def _describe_copying(
    tools: MirrorTools, row: StoredMirror, report: pb.MirrorPromotion | None
) -> pb.Mirror:
    """Returns the lag, problems and notices of a mirror that copies into this cluster."""
    catalog = tools.context.catalog
    progress = await tools.board.everywhere(row)
    shown = progress.mirror
    is_standby = row.peer_cluster_id and row.phase in FOLLOWING_PHASES
    groups = tools.context.followed_groups(row.number) if is_standby else ()
    if leaderless := len(set(groups) - set(progress.group_ids)):
        shown.notices.add(
            message=f"{leaderless} partitions or shared groups are waiting for a leader"
        )
        shown.is_copying = True
    if is_standby:
        _add_position(row, shown)
    is_solving = row.is_replacing and row.phase in COPYING_PHASES and report is None
    room = 0 if is_solving else max(0, LISTED_MAX - len(shown.problems))
    for problem in (problems := catalog.row_problems(row.number, room)):
        shown.problems.add(subject=problem.subject, message=problem.message)
    is_known = (is_standby or row.phase in COPYING_PHASES) and not shown.is_copying
    if is_known and not (shown.problems or shown.parts) and MirrorRun(tools, row).has_no_copies:
        shown.notices.add(message=NOTHING_MATCHES)
    if report is not None:
        report.complete_until_ms = 0 if shown.is_copying else progress.complete_until_ms
        report.missing_records = shown.lag_records
        report.parts.extend(part for part in shown.parts if part.lag_ms)
        report.notes.extend([*shown.problems, *shown.notices][:LISTED_MAX])
    if is_standby and not shown.is_copying and selection_of(row.config).includes_security:
        _add_local_logins(catalog, row, shown)
    if is_standby:
        _add_retained_copies(catalog, row, shown)
    if row.phase in FOLLOWING_PHASES and any(map(is_conflict, problems)):
        shown.notices.add(
            message=f"`quorumq mirror resume {row.name} {REPLACE_FLAG}` sets aside the topics"
            " that are in the way, and deletes such definitions"
        )
    return shown


async def _handed_over_subject(catalog: TopicCatalog, row: StoredMirror) -> str:
    """Names a topic that the mirror makes read-only. Returns an empty string only if there is
    none, which is how the CLI and the console know that they need not warn."""

    def is_affected(topic: Topic) -> bool:
        return selection_of(row.config).has_topic(topic) and catalog.is_passive(topic.number)

    for topic in filter(is_affected, catalog.topics()):
        return f"topic {topic.name}"
    numbers = list(islice(catalog.shared.numbers(0), _EXAMINED_MAX + 1))
    async for number in PacedItems(numbers[:_EXAMINED_MAX], _EXAMINED_PER_STEP):
        if (shared := catalog.topic(number)) and is_affected(shared):
            return f"topic {shared.name}"
    return "any topic that it selects" if len(numbers) > _EXAMINED_MAX else ""


def _add_position(row: StoredMirror, shown: pb.Mirror) -> None:
    position = StandbyPosition.FromString(row.position)
    if position.is_older:
        shown.notices.add(message=_OLDER_SOURCE)
    elif not is_listed(position) or position.rescans != row.rescans or position.needs_survey:
        shown.is_copying = True
    if row.is_replacing:
        shown.notices.add(message="what conflicts with the source is being replaced")
        shown.is_copying = True


def _add_local_logins(catalog: TopicCatalog, row: StoredMirror, shown: pb.Mirror) -> None:
    """Names the users and tokens that the source lacks. A restore or an earlier mirror may have
    left logins that the source has since revoked, and those are among the oldest."""
    users = heapq.nsmallest(_EXAMINED_PER_STEP, catalog.users.values(), lambda one: one.number)
    tokens = heapq.nsmallest(_EXAMINED_PER_STEP, catalog.tokens.values(), lambda one: one.number)
    lacking = [one.name for one in users if not catalog.is_copied(row.number, one)]
    names = [f"user {name}" for name in lacking]
    names += (
        f"token {one.token_id} of {one.user}"
        for one in tokens
        if one.user not in lacking and not catalog.is_copied(row.number, one)
    )
    if names:
        text = "the source lacks these logins, whose rights here may cover the copies"
        shown.notices.add(message=f"{text}: {', '.join(names)}")


def _add_retained_copies(catalog: TopicCatalog, row: StoredMirror, shown: pb.Mirror) -> None:
    for topic in catalog.dedicated_copies(row.number):
        if topic.name.endswith(f"/{RETAINED_TOPIC}") and len(shown.notices) < LISTED_MAX:
            text = "MQTT clients here cannot retain messages in its namespace until the promotion"
            shown.notices.add(subject=f"topic {topic.name}", message=text)


def _add_kept_topics(catalog: TopicCatalog, row: StoredMirror, shown: pb.Mirror) -> None:
    for number, note in catalog.mirror_pages(row.number, NOTE, 10 * LISTED_MAX):
        topic = catalog.topic(int.from_bytes(number))
        if topic is not None and len(shown.notices) < LISTED_MAX:
            text = f"{note.decode()}, so it is kept until you delete it"
            shown.notices.add(subject=f"topic {topic.name}", message=text)


async def add_own_records(
    shown: pb.Mirror, run: MirrorRun, extents: Extents, connect: Connect
) -> None:
    """Adds to each problem with a local topic which of its records a quorumq source lacks."""
    row = run.row
    is_followed = row.peer_cluster_id and row.phase in FOLLOWING_PHASES
    problems = run.context.catalog.row_problems(row.number, LISTED_MAX) if is_followed else []
    topic_ids = {one.subject: one.topic_id for one in problems if one.subject.startswith("topic ")}

    async def compare() -> None:
        async with SourceLink(run, connect) as link:
            names = conflicting_names([one for one in problems if one.subject in topic_ids])
            texts = await extents.own_records(link, row.peer_cluster_id, names)
        for note in shown.problems:
            if (text := texts.get(topic_ids.get(note.subject, ""))) is not None:
                note.message = with_own_records(note.message, text)

    if any(topic_ids.values()):
        with suppress(SourceError):  # The status shows that as a problem of its own.
            await wait_at_most(_COMPARE_S, compare())
