"""Drives a mirror of another quorumq cluster, which makes this cluster a *standby*.

The driver copies only the catalog; the leader of each partition follows its own log. It *attaches*
to the source, which registers the mirror there. In a planned promotion, the attachment also makes
the source *hand over*: the copied topics become read-only there.

A *leftover* is a local row that the source lacks, which failback/replacement.py finds in a
*survey*. A mirror `is_replacing` if the operator has allowed it to replace leftovers and
conflicting topics.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any, NoReturn

from node.base.background.timing import RETRY_S, every
from node.base.rpc.backup_methods import EXPORT_CATALOG
from node.base.rpc.call import Deadline
from node.base.rpc.errors import bad_request
from node.base.rpc.feed_methods import ATTACH, READ_CATALOG
from node.messaging.mirrors.failback.extents import NOTHING_OWN, Extents
from node.messaging.mirrors.failback.replacement import Replacement, leftovers, taken_over
from node.messaging.mirrors.feed.catalog import KEYS_MAX
from node.messaging.mirrors.progress import CLOCK_SKEW_MS
from node.messaging.mirrors.promotion_checks import (
    PromotionWatch,
    blocking_problems,
    first_problem,
)
from node.messaging.mirrors.run import MirrorRun, PromotionStuck, SourceError
from node.messaging.mirrors.standby.link import (
    CALL_S,
    ONLY_SHOWN,
    Connect,
    SourceLink,
    SourceRefused,
    outgoing_name,
    shown_peer,
)
from node.store.metadata.catalog_access import shown
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.commands import MirroredRow
from node.store.metadata.mirrors.model import LEFTOVER, RECOVERY_CHANGES
from node.store.metadata.mirrors.tables import COPIED, PROBLEM
from node.store.metadata.topics.model import Topic
from node.v1 import mirror_feed_pb2 as pb
from node.v1.backup_pb2 import ExportCatalogRequest, ExportCatalogResponse
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorPlanItem

REPLACE_FLAG = "--replace"  # A problem names it if nothing else can solve that.
_REMEDY = f"promote the mirror with --force to keep this copy, or resume it with {REPLACE_FLAG}"
_WAIT_MS = 5_000  # how long the source may hold a read of its catalog while nothing changes
_LIFT_RETRY_S = 5.0
_PROBE_TIMEOUT_S = 2.0
_OUTDATED = "the standby has changed"  # in the refusal of an attachment with an older revision
# The key of a topic with an empty id, without the characters that enclose the id and end the key.
_TOPIC_KEY_PREFIX = keys.key(keys.TOPIC, "")[:-3]


class StandbyDriver:
    """Implements SourceDriver."""

    def __init__(self, connect: Connect, extents: Extents) -> None:
        self._connect = connect
        self._extents = extents

    async def check(self, run: MirrorRun) -> str:
        config = run.config
        if config.drain or config.target_namespace or config.options:
            raise bad_request("config", "drain, target_namespace and options are for other sources")
        async with SourceLink(run, self._connect) as link:
            return await _stored_id(link, await _identified(run, link))

    async def plan(self, run: MirrorRun) -> AsyncGenerator[MirrorPlanItem]:
        """Yields the source's rows with their conflicts, and then the leftovers."""
        catalog = run.context.catalog
        listed = dict[str, Any]()
        conflicting_ids = set[str]()
        async with SourceLink(run, self._connect) as link:
            await _identified(run, link)
            async for response in _listing(run, link):
                items = list[MirrorPlanItem]()
                conflicts = dict[str, MirrorPlanItem]()
                for encoded in response.rows:
                    if encoded.key in listed:
                        continue
                    row = CATALOG_CODEC.decode_segment(encoded.row)[0]
                    listed[encoded.key] = row
                    item = _item(encoded.key, row)
                    items.append(item)
                    if not isinstance(row, Topic):
                        continue
                    if held := catalog.topic_by_name(row.name) or catalog.hidden_topic(row.name):
                        item.obstacle = "this cluster has another topic of that name"
                        conflicts[held.topic_id] = item
                await self._add_own_records(run, link, conflicts)
                conflicting_ids.update(conflicts)
                for item in items:
                    yield item

            def source_has(key: str, row: Any) -> bool:
                return row.topic_id in conflicting_ids if isinstance(row, Topic) else key in listed

            def keeps_user(name: str) -> bool:
                own = catalog.users.get(name)
                theirs = listed.get(keys.key("user", name))
                return bool(own and theirs and own.created_at_ms != theirs.created_at_ms)

            selections = await taken_over(run, link)
            async for page in leftovers(run, selections, source_has, keeps_user):
                pairs = [(row, _item(key, row, LEFTOVER)) for key, row in page]
                topics = {row.topic_id: item for row, item in pairs if isinstance(row, Topic)}
                await self._add_own_records(run, link, topics)
                for _, item in pairs:
                    yield item

    async def _add_own_records(
        self, run: MirrorRun, link: SourceLink, items: dict[str, MirrorPlanItem]
    ) -> None:
        """Adds to each item, given by local topic id, which records only this cluster has."""
        names = {topic_id: item.name for topic_id, item in items.items()}
        texts = await self._extents.own_records(link, run.row.peer_cluster_id, names)
        for topic_id, text in texts.items():
            items[topic_id].obstacle = with_own_records(items[topic_id].obstacle, text)

    async def forget(self, run: MirrorRun) -> None:
        async with SourceLink(run, self._connect) as link:
            await link.call(ATTACH, _attachment(run, detaches=True))

    async def lift_hand_over(self, run: MirrorRun) -> None:
        """Makes the source of a paused mirror writable, in case it missed the cancellation of a
        promotion. Failures are not reported, because the mirror is not expected to copy."""
        if run.row.peer_cluster_id.startswith(ONLY_SHOWN):  # It has never been attached.
            return
        async with SourceLink(run, self._connect) as link:
            async for _ in every(_LIFT_RETRY_S, at_once=True):
                with suppress(SourceError):
                    await link.call_any(ATTACH, _attachment(run))
                    return

    async def copy(self, run: MirrorRun) -> None:
        if run.whole.behind_since_ms is None:
            run.whole.behind_since_ms = run.context.now_ms()
        async with SourceLink(run, self._connect) as link:
            await _CatalogCopier(run, link, self._extents).copy()

    async def lasting_problem(self, run: MirrorRun, patience: Deadline) -> str:
        """Returns why a planned promotion could not finish, or an empty string. An unreachable
        source is no reason, since it cannot become read-only before it has returned."""
        try:
            async with asyncio.timeout(_PROBE_TIMEOUT_S):
                await self.check(run)
        except TimeoutError:
            return ""
        except SourceRefused as refused:
            return str(refused) if refused.needs_operator else ""
        except SourceError as error:
            return str(error)
        while True:  # A solved problem is still shown until the follower's next attempt.
            problems = blocking_problems(run, await run.tools.board.everywhere(run.row))
            if not problems or not patience.left_s():
                return first_problem(problems)
            await asyncio.sleep(RETRY_S)


class _CatalogCopier:
    """Copies the source's catalog for one run. Its methods raise SourceError and RequestRefused.

    It first lists all rows, and then asks for those that have changed. `_position` says how far it
    has got, and is stored with the rows, so that another node can continue. While it has
    `scan_after`, the source's rows are being listed. After that, while it has `verified_key`, the
    source is asked whether the rows that were copied earlier still exist.
    """

    def __init__(self, run: MirrorRun, link: SourceLink, extents: Extents) -> None:
        self._run = run
        self._link = link
        self._replacement = Replacement(run, link, extents)
        self._position = pb.StandbyPosition()

    async def copy(self) -> None:
        """Copies until it is cancelled, or until a planned promotion has everything."""
        run = self._run
        source = await _identified(run, self._link)
        if source.cluster_id != shown_peer(run.row):
            if not run.row.is_replacing:
                raise SourceError(
                    f"the address leads to cluster {source.cluster_id}, which is not the source"
                    f" but may be restored from its backup; {_REMEDY}"
                )
            await self._replacement.change_source(await _stored_id(self._link, source))
            await _wait_for_restart()
        self._position.ParseFromString(run.current.position)
        if run.row.peer_cluster_id.startswith(ONLY_SHOWN):  # The source has been upgraded.
            await _revise(run, peer_cluster_id=await _stored_id(self._link, source))
        final_version = await self._copy_changes()
        try:
            await self._drain(final_version)
        except PromotionStuck:
            await _identified(run, self._link)  # A source that is unreachable is waited for.
            raise

    async def _copy_changes(self) -> int:
        """Follows the source's catalog. It returns only in a planned promotion, with the version
        at which the source has handed over."""
        run = self._run
        if self._position.is_older:  # It was stored while the source ran 0.3.0.
            self._position.CopyFrom(pb.StandbyPosition(changes=0))
        if run.is_draining:
            # With the previous revision, even a late request cannot undo the hand-over.
            writable = _attachment(run)
            writable.revision -= 1
            if await self._attach(writable) is not None:
                await self._catch_up()
        attached = await self._attach(_attachment(run, hands_over=run.is_draining))
        if attached is None:
            if not run.row.is_replacing:
                text = "a forced recovery of this cluster has lost changes of the mirror"
                raise SourceError(f"{text}; {_REMEDY}")
            await _revise(run)  # This is repeated until the revision has caught up.
        while True:
            await self._copy_catalog()
            if run.is_draining:
                return attached.catalog_version

    async def _attach(self, request: pb.AttachRequest) -> pb.AttachResponse | None:
        """Returns None if the source has already seen a later revision of the mirror."""
        try:
            return await self._link.call_any(ATTACH, request)
        except SourceRefused as refused:
            if _OUTDATED not in str(refused):
                raise
            return None

    async def _catch_up(self) -> None:
        """Returns when every part has shown that it can be copied. Raises PromotionStuck."""
        self._run.whole.notice = (
            "the source accepts writes until this cluster has caught up with it"
        )
        await self._copy_catalog()
        watch = PromotionWatch(self._run)
        while not await watch.has_caught_up():
            await asyncio.sleep(RETRY_S)
            await self._copy_catalog()
        self._run.whole.notice = ""

    async def _copy_catalog(self) -> None:
        """Returns when the source has no further change."""
        while await self._copy_next():
            pass
        if self._position.needs_survey:
            await self._replacement.survey()
            self._position.needs_survey = False
            await self._store_position()
        # After a complete copy of the catalog, all conflicts are known.
        if self._run.row.is_replacing:
            await self._replacement.replace()
            await _wait_for_restart()
        self._run.whole.is_copying = False

    def _next_request(self) -> pb.ReadCatalogRequest:
        """Asks for the changes since `_position`, and for the next page of any listing."""
        run = self._run
        position = self._position
        request = pb.ReadCatalogRequest(name=outgoing_name(run))
        if position.HasField("changes"):
            request.after_changes = position.changes
        if position.HasField("scan_after"):
            request.scan_after.CopyFrom(position.scan_after)
        elif position.HasField("verified_key"):
            request.keys.extend(_next_keys(run, position.verified_key))
        elif not (run.is_draining or run.whole.is_copying) and run.whole.behind_since_ms is None:
            request.wait_ms = _WAIT_MS
        return request

    async def _copy_next(self) -> bool:
        """Applies the next changes, and continues any listing. Returns whether more is left."""
        run = self._run
        position = self._position
        if not position.HasField("changes") or position.rescans != run.row.rescans:
            self._begin_listing()
        request = self._next_request()
        asked_at_ms = run.context.now_ms()
        own_time_ms = run.context.cluster.time.date_ms()
        response = await self._link.call(READ_CATALOG, request, CALL_S + request.wait_ms / 1000)
        heard_at_ms = run.context.now_ms()
        run.whole.silence_ms = lambda: max(0, run.context.now_ms() - heard_at_ms - _WAIT_MS)
        self._link.check_version(response.machine_version)
        if _has_lost_changes(position, response) and not run.row.is_replacing:
            text = (
                "a forced recovery of the source's controller may have lost topics or other changes"
            )
            raise SourceError(f"{text}; {_REMEDY}")
        self._advance_position(request, response)
        if response.time_ms:
            self._note_time_difference(own_time_ms - response.time_ms)
        is_listing = position.HasField("scan_after") or position.HasField("verified_key")
        run.whole.is_copying = is_listing or position.needs_survey or run.row.is_replacing
        if response.rows or position.SerializeToString() != run.current.position:
            rows = [MirroredRow(key=r.key, row=r.row, topic_id=r.topic_id) for r in response.rows]
            await run.copy_rows(
                _deleted_topics_first(rows), position.SerializeToString(), response.next_producer_id
            )
        has_more = is_listing or response.has_more
        run.whole.problem = ""
        run.whole.behind_since_ms = (run.whole.behind_since_ms or asked_at_ms) if has_more else None
        return has_more

    def _advance_position(
        self, request: pb.ReadCatalogRequest, response: pb.ReadCatalogResponse
    ) -> None:
        position = self._position
        position.changes = response.changes
        position.endpoints[:] = response.endpoints
        if response.lacks_changes:
            self._begin_listing()
        elif request.HasField("scan_after"):
            _copy_scan(response, position)
        elif request.keys:
            position.verified_key = request.keys[-1]
        else:
            position.ClearField("verified_key")

    def _note_time_difference(self, ahead_ms: int) -> None:
        """Keeps it for a forced promotion. Each change is a write, so small ones are ignored."""
        position = self._position
        if ahead_ms <= CLOCK_SKEW_MS // 2:
            position.ahead_ms = 0
        elif abs(ahead_ms - position.ahead_ms) > CLOCK_SKEW_MS:
            position.ahead_ms = ahead_ms

    def _begin_listing(self) -> None:
        """Starts to list all rows. Those that were copied before are then verified, because the
        source may have deleted them."""
        position = self._position
        if position.HasField("changes"):
            position.verified_key = ""
        position.scan_after.CopyFrom(pb.ScanPosition())
        position.scan_after.SetInParent()
        position.rescans = self._run.row.rescans
        position.needs_survey = True

    async def _drain(self, final_version: int) -> None:
        """Returns when every follower has the last entry of its log. Raises PromotionStuck."""
        if self._position.final_revision != self._run.row.revision:
            self._position.final_version = final_version
            self._position.final_revision = self._run.row.revision
            await self._store_position()
        watch = PromotionWatch(self._run)
        async for _ in every(RETRY_S, at_once=True):
            if await watch.has_last_entries():
                return

    async def _store_position(self) -> None:
        await self._run.copy_rows((), self._position.SerializeToString())


def is_listed(position: pb.StandbyPosition) -> bool:
    """Returns whether the standby has seen every row of the source."""
    return position.HasField("changes") and not position.HasField("scan_after")


def with_own_records(problem: str, own_records: str) -> str:
    """Adds the result of `Extents.own_records` to the problem of a topic."""
    if problem == LEFTOVER:
        return f"the source has no such topic; {own_records or 'it is empty'}"
    return f"{problem}; {own_records or NOTHING_OWN}"


async def _identified(run: MirrorRun, link: SourceLink) -> ExportCatalogResponse:
    """Returns the source's id and version. Raises SourceError if it cannot be mirrored."""
    without_rows = ExportCatalogRequest(table="quotas", after=1 << 63, omits_shared=True)
    source = await link.call_any(EXPORT_CATALOG, without_rows)
    if source.cluster_id == shown(run.context.catalog.cluster_id):
        raise SourceError("it is this cluster")
    link.check_version(source.machine_version)
    return source


async def _stored_id(link: SourceLink, source: ExportCatalogResponse) -> str:
    """Returns the source's real id, which the mirror's row stores."""
    cluster_id = (await link.call_any(READ_CATALOG, pb.ReadCatalogRequest())).cluster_id
    if shown(cluster_id) != source.cluster_id:
        raise SourceError("its addresses lead to different clusters")
    return cluster_id


async def _revise(run: MirrorRun, **values: str) -> NoReturn:
    """Gives the mirror a new revision, which starts another run."""
    await run.context.change(run.row, **values)
    await _wait_for_restart()


async def _wait_for_restart() -> NoReturn:
    """Waits until the coordinator replaces this task, since it has changed the mirror."""
    await asyncio.Future[NoReturn]()


async def _listing(run: MirrorRun, link: SourceLink) -> AsyncGenerator[pb.ReadCatalogResponse]:
    request = pb.ReadCatalogRequest(config=_selection(run), scan_after=pb.ScanPosition())
    while request.HasField("scan_after"):
        response = await link.call_any(READ_CATALOG, request)
        yield response
        _copy_scan(response, request)


def _item(key: str, row: object, blocker: str = "") -> MirrorPlanItem:
    kind, name = keys.label_of(key, row)
    item = MirrorPlanItem(kind=kind, name=name, obstacle=blocker)
    if isinstance(row, Topic):
        item.detail = "shared" if row.is_shared else f"{row.partitions} partitions"
    return item


def _has_lost_changes(position: pb.StandbyPosition, response: pb.ReadCatalogResponse) -> bool:
    """Detects a forced recovery at the source, by a count of changes that fell or jumped."""
    known = position.changes
    now = response.changes
    return known > 0 and (now < known or now // RECOVERY_CHANGES != known // RECOVERY_CHANGES)


def _deleted_topics_first(rows: list[MirroredRow]) -> list[MirroredRow]:
    """Moves the deletions of topics to the front, so that a copy is set aside with its
    subscriptions. Earlier rows of such a topic are dropped, since they would bring it back."""
    deletions = {
        row.key: row for row in rows if not row.row and row.key.startswith(_TOPIC_KEY_PREFIX)
    }
    latest = {row.key: row for row in rows if row.key in deletions}
    final_deletions = [row for row in latest.values() if not row.row]
    return final_deletions + [row for row in rows if row.key not in latest or latest[row.key].row]


def _next_keys(run: MirrorRun, after: str) -> list[str]:
    """Returns the next keys of the rows that have been copied or refused."""
    pages = run.context.catalog.mirror_pages
    number = run.row.number
    names = (
        n for kind in (COPIED, PROBLEM) for n, _ in pages(number, kind, KEYS_MAX, after.encode())
    )
    return [name.decode() for name in sorted(set(names))[:KEYS_MAX]]


def _copy_scan(
    response: pb.ReadCatalogResponse, target: pb.ReadCatalogRequest | pb.StandbyPosition
) -> None:
    target.ClearField("scan_after")
    if response.HasField("scan_after"):
        target.scan_after.CopyFrom(response.scan_after)


def _selection(run: MirrorRun) -> MirrorConfig:
    config = run.config
    return MirrorConfig(
        namespaces=config.namespaces,
        pattern=config.pattern,
        include_security=config.include_security,
    )


def _attachment(run: MirrorRun, **values: bool) -> pb.AttachRequest:
    return pb.AttachRequest(
        name=outgoing_name(run),
        config=_selection(run),
        standby_cluster_id=run.context.catalog.cluster_id,
        source_cluster_id=run.row.peer_cluster_id,
        revision=run.row.revision,
        **values,
    )
