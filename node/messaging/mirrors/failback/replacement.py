"""Carries out `mirror resume --replace` for a quorumq source, on the controller's leader.

Local topics that conflict with the source, and copies that have diverged from it, move to the
set-aside namespace. Conflicting definitions are deleted. The request is `Conflicts.REPLACE` in the
mirror's row. Every step may be repeated, and the last one clears the request, which restarts the
followers and lists the source again.

The mirror first *lists* the source's catalog, and stores a `RowProblem` for each row that it cannot
copy. A *survey* then adds a problem for each *leftover*: a local row that both clusters once had,
and that the source now lacks. A problem's `subject` is a kind and a name, as in `topic NAME`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from itertools import islice
from typing import Any

from cluster.controller.commands import CatalogCommand, Done
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each, for_each
from node.base.work.steps import slices
from node.messaging.mirrors.failback.extents import Extents
from node.messaging.mirrors.feed.catalog import KEYS_MAX, SelectedRows, checked_selection
from node.messaging.mirrors.progress import CLOCK_SKEW_MS
from node.messaging.mirrors.run import MirrorRun
from node.messaging.mirrors.standby.link import SourceLink
from node.store.metadata import kinds
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import shown
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.commands import NoteLeftovers, SetAside, SettleConflicts
from node.store.metadata.mirrors.definitions import was_promoted_from
from node.store.metadata.mirrors.model import DIFFERS, LEFTOVER, Conflicts, MirrorPhase
from node.store.metadata.mirrors.selection import Selection, selection_of
from node.store.metadata.mirrors.tables import COPIED, FORMER_MIRRORS, PROBLEM, RowProblem
from node.store.metadata.topics.model import Topic
from node.v1 import mirror_feed_pb2 as pb
from quorumq.methods import LIST_MIRRORS
from quorumq.v1 import mirrors_pb2 as api

_TOPICS_PER_COMMAND = 64
_AT_ONCE = 32
_GONE = "TOPIC_NOT_FOUND", "TOPIC_REPLACED", "PARTITION_NOT_FOUND"
_NOT_COPYING = api.MIRROR_STATE_PROMOTED, api.MIRROR_STATE_OUTGOING, api.MIRROR_STATE_HANDED_OVER


def is_conflict(problem: RowProblem) -> bool:
    """Returns whether a local topic or definition is in the way, which a replacement solves."""
    return bool(problem.topic_id) or problem.message in (LEFTOVER, DIFFERS)


def conflicting_names(problems: list[RowProblem]) -> dict[str, str]:
    """Returns the names of the conflicting local topics, by topic id."""
    return {one.topic_id: one.subject.partition(" ")[2] for one in problems if one.topic_id}


class Replacement:
    """Resolves the conflicts of one mirror. Its methods raise SourceError and RequestRefused."""

    def __init__(self, run: MirrorRun, link: SourceLink, extents: Extents) -> None:
        self._run = run
        self._link = link
        self._extents = extents
        self._context = run.context
        self._catalog = run.context.catalog
        self._mirror = run.row.number

    async def survey(self) -> None:
        """Records a problem for each of the `leftovers`. The source must have been listed."""
        selections = await taken_over(self._run, self._link)
        pages = self._catalog.row_problem_pages(self._mirror)
        conflicting_ids = {problem.topic_id for problems in pages for problem in problems}

        def has_page(kind: bytes, key: str) -> bool:
            return self._catalog.mirror_page(self._mirror, kind, key.encode()) is not None

        def source_has(key: str, row: Any) -> bool:
            if isinstance(row, Topic):
                return row.topic_id in conflicting_ids
            return has_page(COPIED, key) or has_page(PROBLEM, key)

        def keeps_user(name: str) -> bool:
            """Returns whether a local user has a problem other than being a leftover."""
            page = self._catalog.mirror_page(self._mirror, PROBLEM, keys.key("user", name).encode())
            return page is not None and LEFTOVER.encode() not in page

        async for page in leftovers(self._run, selections, source_has, keeps_user):
            await self._submit(NoteLeftovers(mirror=self._mirror, keys=tuple(k for k, _ in page)))

    async def replace(self) -> None:
        """Removes all conflicts. The source must have been listed and surveyed."""
        for problems in self._catalog.row_problem_pages(self._mirror):
            await self._resolve_conflicts(problems)
        await self._set_copies_aside(all_copies=False)
        if await taken_over(self._run, self._link):
            # A forced promotion could not tell this cluster, so its outgoing mirror is still here.
            for row in list(self._catalog.mirrors.values()):
                is_peer = row.peer_cluster_id == self._run.row.peer_cluster_id
                if is_peer and row.phase is MirrorPhase.OUTGOING:
                    await self._context.change(row, phase=MirrorPhase.DELETING)
        await self._context.change(self._run.row.with_rescan(Conflicts.REPORT))

    async def change_source(self, cluster_id: str) -> None:
        """Gives up all copies, because another cluster has taken the source's place."""
        await self._set_copies_aside(all_copies=True)
        await self._run.copy_rows((), pb.StandbyPosition(changes=0).SerializeToString())
        await self._context.change(self._run.row, peer_cluster_id=cluster_id)

    async def _resolve_conflicts(self, problems: list[RowProblem]) -> None:
        """Sets the conflicting topics aside, and drops the conflicting definitions. The topics are
        compared with the source only afterwards, when clients can no longer write to them."""
        names = conflicting_names(problems)
        await self._set_aside(list(names))
        notes = await self._extents.own_records(self._link, self._run.row.peer_cluster_id, names)
        dropped = (
            one.key
            for one in problems
            if not one.topic_id and (is_conflict(one) or one.subject.startswith("exchange "))
        )
        command = SettleConflicts(
            mirror=self._mirror,
            dropped_keys=tuple(dropped),
            topic_ids=tuple(notes),
            notes=tuple(notes.values()),
            keep_ms=self._run.keep_deleted_ms,
        )
        await self._submit(command)

    async def _set_copies_aside(self, *, all_copies: bool) -> None:
        """Sets aside all copies, or those that have diverged from the source."""
        catalog = self._catalog
        diverged = dict[str, None]()

        async def check(topic_partition: tuple[Topic, int]) -> None:
            topic, partition = topic_partition
            if all_copies or await self._has_diverged(topic.group_ids[partition], topic, partition):
                diverged[topic.topic_id] = None

        copies = catalog.dedicated_copies(self._mirror)
        partitions = ((topic, number) for topic in copies for number in range(topic.partitions))
        await for_each(partitions, check, _AT_ONCE)
        await self._set_aside(list(diverged))
        for slot, group_id in enumerate(self._context.shared_group_ids):
            if all_copies or await self._has_diverged(group_id, None, slot):
                while numbers := catalog.shared_copies(self._mirror, slot, _TOPICS_PER_COMMAND):
                    topics = filter(None, map(catalog.topic, numbers))
                    await self._set_aside([topic.topic_id for topic in topics])
                await self._extents.of_group(group_id, self._mirror, resets_cursor=True)
            elif (group := catalog.group(group_id)) is not None and group.recovered_at_ms:
                await self._set_salvaged_aside(slot)

    async def _set_salvaged_aside(self, slot: int) -> None:
        """Sets aside the salvaged instances of a recovered shared group. They are the only
        instances with a lineage, the id of a log's history, of their own."""
        for numbers in self._context.shared_copy_pages(self._mirror, slot, _TOPICS_PER_COMMAND):
            topics = list(filter(None, map(self._catalog.topic, numbers)))
            extents = await ask_each(topics, lambda one: self._extents.of_group(one.group_ids[0]))
            pairs = zip(topics, extents, strict=True)
            await self._set_aside([topic.topic_id for topic, extent in pairs if extent.lineage])

    async def _has_diverged(self, group_id: int, topic: Topic | None, partition: int) -> bool:
        """Returns whether a copy has data that the source's log no longer has. `topic` is None for
        a shared group."""
        extent = await self._extents.of_group(group_id, self._mirror)
        # After a recovery of this cluster's controller, a copy may turn out to be promoted.
        if extent.forked_topic_id or not (extent.lineage or extent.next_offset):
            return False
        # Only the description of the source's log is needed, not its entries.
        request = pb.Pull(partition=partition, lineage=extent.lineage, at_once=True, bytes_max=1)
        request.topic_id = topic.source_id if topic else ""
        if extent.HasField("source_index"):
            request.after = extent.source_index
        result = await self._link.pull(request)
        if result.HasField("error") and RequestRefused.from_error(result.error).reason in _GONE:
            return True
        is_shorter = self._link.checked(result).next_offset < extent.next_offset
        has_other_history = request.lineage not in ("", result.lineage)
        return is_shorter or has_other_history

    async def _set_aside(self, topic_ids: list[str]) -> None:
        keep_ms = self._run.keep_deleted_ms
        for some in slices(topic_ids, _TOPICS_PER_COMMAND):
            await self._submit(SetAside(mirror=self._mirror, topic_ids=(*some,), keep_ms=keep_ms))

    async def _submit(self, command: CatalogCommand) -> None:
        def make() -> CatalogCommand:
            if self._run.current.revision != self._run.row.revision:
                raise RequestRefused("OPERATION_CONFLICT", "the mirror has changed meanwhile")
            return command

        await self._context.access.submit(make, Done, Deadline(HOLD_S))


async def taken_over(run: MirrorRun, link: SourceLink) -> list[Selection]:
    """Returns the selections of the mirrors by which the source has taken over topics from this
    cluster. Raises SourceError."""
    catalog = run.context.catalog
    listed = (await link.call_any(LIST_MIRRORS, api.ListMirrorsRequest())).mirrors
    theirs = [mirror for mirror in listed if mirror.peer_cluster_id == shown(catalog.cluster_id)]
    if any(mirror.state not in _NOT_COPYING for mirror in theirs):
        return []  # The source still copies this cluster, and does not list such copies.
    promoted = [mirror for mirror in theirs if mirror.state == api.MIRROR_STATE_PROMOTED]
    selections = [checked_selection(mirror.config) for mirror in promoted]
    for row in catalog.mirrors.values():
        if row.phase is MirrorPhase.HANDED_OVER and row.peer_cluster_id == run.row.peer_cluster_id:
            selections.append(selection_of(row.config))
    return selections


async def leftovers(
    run: MirrorRun,
    selections: list[Selection],
    source_has: Callable[[str, Any], bool],
    keeps_user: Callable[[str], bool],
) -> AsyncGenerator[list[tuple[str, Any]]]:
    """Yields pages of the keys and rows that this cluster once gave to the source, and that the
    source now lacks.

    They were deleted there, or created here too late to be copied, and would come back to life at a
    failback: for example, a token that was revoked meanwhile. The same holds for definitions that a
    promoted mirror of the same source has left here. The rights of a local user that conflicts with
    one of the source are not included.
    """
    catalog = run.context.catalog
    has_promoted = catalog.mirror_pages(FORMER_MIRRORS, COPIED, 1)
    if not selections and not has_promoted:
        return
    for rows in _pages(catalog, with_shared=bool(selections)):
        page = []
        for row in rows:
            key = keys.key_of(row)
            if key is None or _is_newer_than_mirror(run, row):
                continue
            was_common = was_promoted_from(catalog, run.row, row) or any(
                _is_selected(catalog, one, key, row) for one in selections
            )
            is_selected = was_common and _is_selected(catalog, run.selection, key, row)
            if is_selected and not source_has(key, row) and not keeps_user(kinds.principal_of(row)):
                page.append((key, row))
        if page:
            yield page
        await asyncio.sleep(0)


def _is_newer_than_mirror(run: MirrorRun, row: object) -> bool:
    """Returns whether a row was created after the mirror. One that is dated in the future does not
    count, because it was created before the clock was set back."""
    now_ms = run.context.now_ms()
    created_at_ms: int = getattr(row, "created_at_ms", 0)
    return (run.row.created_at_ms or now_ms) < created_at_ms <= now_ms + CLOCK_SKEW_MS


def _pages(catalog: TopicCatalog, *, with_shared: bool) -> Iterator[list[Any]]:
    """Yields all topics and definitions in pages, between which the catalog may change."""
    rows: list[Any] = catalog.topics()
    for table in catalog.tables():
        kind = kinds.BY_TYPE.get(table.row_type)
        if kind is not None and kind is not kinds.PRODUCER:
            rows += filter(kind.is_definition, table.rows.values())
    yield from map(list, slices(rows, KEYS_MAX))
    if not with_shared:
        return
    after = 0
    while numbers := list(islice(catalog.shared.numbers(after), KEYS_MAX)):
        after = numbers[-1]
        yield list(filter(None, map(catalog.topic, numbers)))


def _is_selected(catalog: TopicCatalog, selection: Selection, key: str, row: object) -> bool:
    if isinstance(row, Topic):
        return selection.has_topic(row)
    # A definition is selected if the catalog feed would send it to a standby with this selection.
    response = pb.ReadCatalogResponse()
    SelectedRows(catalog, selection, response).add(key, reports_absence=False)
    return any(one.key == key for one in response.rows)
