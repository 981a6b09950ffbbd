"""Repairs a corrupt entry or derived row from another replica that has an intact copy.

Only committed entries are repaired, because only they and their rows are identical on all replicas.
An entry's CRC covers its index and term, so no other entry can be mistaken for it. A row is
accepted only within the machine's row range.

A row shares a file block with many others, and a corrupt block cannot be scanned even after its
rows are overwritten. Replaced rows are therefore read back. If that still fails, only this replica
stops, and the rest of its group continues to serve.

A machine may also keep entries and rows among its pages. Those are repaired one by one, so that
nothing that this replica has deleted comes back.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice

from cluster.calls import PeerCalls, peer_method
from cluster.group import Group
from cluster.interfaces import CorruptEntry, CorruptPage, CorruptRow, Engine, PeerError
from cluster.pages import PAGE
from cluster.raft.messages import Entry
from cluster.tasks import TaskGroup
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_REPAIR = peer_method("replica.repair", pb.RepairRequest, pb.RepairResponse)
_TIMEOUT_S = 2.0
_RETRY_DELAY_S = 1.0  # after a failed attempt, since readers keep requesting the entry
_ROWS_PER_BATCH = 1_000
_PAGE_BYTES_PER_BATCH = 512 << 10

Row = tuple[int, bytes, bytes]  # as yielded by Machine.history


class EntryRepairer:
    """Requests repairs for this node's replicas and serves those of other nodes.

    `node_of` returns a replica's node id, or 0 if unknown. `failed` stops a replica that cannot be
    repaired.
    """

    def __init__(
        self,
        engine: Engine,
        calls: PeerCalls,
        tasks: TaskGroup,
        groups: Mapping[int, Group],
        node_of: Callable[[int], int],
        failed: Callable[[Group, BaseException], None],
    ) -> None:
        self._engine = engine
        self._calls = calls
        self._tasks = tasks
        self._groups = groups
        self._node_of = node_of
        self._failed = failed
        self._running: dict[Hashable, asyncio.Task[bool]] = {}
        calls.serve(_REPAIR, self._serve)

    async def repair(self, group: Group, index: int) -> bool:
        """Repairs a corrupt or missing entry, or all derived rows if `index` is 0, and returns
        whether the data is now readable.

        Concurrent callers share one attempt, as do those that arrive shortly after it has failed.
        """
        attempt = partial(self._repair_entry, index=index) if index else self._repair_rows
        return await self._share(group, index, attempt)

    async def repair_pages(self, group: Group, begin: bytes, end: bytes) -> bool:
        """Does the same for the pages with begin <= name < end, of which there must be one. With an
        empty `end`, it stops after the first batch."""
        attempt = partial(self._repair_pages, begin=begin, end=end)
        return await self._share(group, (begin, end), attempt)

    async def _share(
        self, group: Group, what: Hashable, attempt: Callable[[Group], Coroutine[None, None, bool]]
    ) -> bool:
        key = (group.group_id, what)
        task = self._running.get(key)
        if task is None:
            task = self._tasks.start(attempt(group), name=f"repair-{group.group_id}-{what}")
            self._running[key] = task
            task.add_done_callback(partial(self._attempt_ended, key))
        return await asyncio.shield(task)

    def _attempt_ended(self, key: Hashable, task: asyncio.Task[bool]) -> None:
        if task.cancelled() or task.exception() is not None or task.result():
            del self._running[key]
        else:
            task.get_loop().call_later(_RETRY_DELAY_S, self._running.pop, key)

    async def _serve(self, request: pb.RepairRequest) -> pb.RepairResponse:
        """Returns the requested entry or rows as stored locally. Raises PeerError."""
        group_id, index = request.group_id, request.index
        group = self._groups.get(group_id)
        if group is None or group.failure is not None or index > group.applied_index:
            raise PeerError("NOT_FOUND", f"group {group_id}: entry {index} is not applied here")
        try:
            if request.asks_pages:
                pages = self._local_pages(group, request.first_page, request.end_page)
                return pb.RepairResponse(rows=[pb.DerivedRow(key=k, value=v) for k, v in pages])
            if request.asks_rows:
                rows = self._local_rows(group, index)
                return pb.RepairResponse(
                    rows=[pb.DerivedRow(entry_index=i, key=k, value=v) for i, k, v in rows]
                )
            entry = group.log.entry(index)
        except (CorruptEntry, CorruptRow) as error:
            raise PeerError("CORRUPT", str(error)) from error
        if entry is None:
            raise PeerError("NOT_FOUND", f"group {group_id}: entry {index} is not stored here")
        return pb.RepairResponse(entry=entry.encoded)

    async def _repair_entry(self, group: Group, index: int) -> bool:
        if index > group.applied_index:
            return False
        async for node_id, answer in self._ask_replicas(group, pb.RepairRequest(index=index)):
            entry = _decode_entry(index, answer.entry)
            if entry is not None:
                batch = self._engine.new_batch()
                group.log.repair(batch, entry)
                self._engine.write(batch)
                logger.warning(
                    "group %d: entry %d was damaged and is repaired from node %d",
                    group.group_id,
                    index,
                    node_id,
                )
                return True
        logger.error("group %d: entry %d is damaged, and no replica has it", group.group_id, index)
        return False

    async def _repair_rows(self, group: Group) -> bool:
        """Scans all derived rows in batches, and replaces each batch that is unreadable."""
        above, (begin, _) = 0, group.machine.row_range()
        while group.failure is None:
            try:
                rows = self._local_rows(group, above)
            except CorruptRow as error:
                rows = await self._fetch_rows(group, above, begin)
                if not rows:
                    logger.error("group %d: %s, and no replica has it", group.group_id, error)
                    return False
                if not self._replace_rows(group, begin, rows):
                    return False
            if not rows:
                return True
            above, begin = rows[-1][0], rows[-1][1] + b"\0"
            await asyncio.sleep(0)
        return False

    def _local_rows(self, group: Group, above: int) -> list[Row]:
        return list(islice(group.machine.history(self._engine, above), _ROWS_PER_BATCH))

    async def _fetch_rows(self, group: Group, above: int, begin: bytes) -> list[Row]:
        """Fetches a batch of rows from key `begin` on. Returns [] if no other replica has any."""
        _, end = group.machine.row_range()
        request = pb.RepairRequest(index=above, asks_rows=True)
        async for node_id, answer in self._ask_replicas(group, request):
            rows = [(row.entry_index, row.key, row.value) for row in answer.rows]
            keys = [key for _, key, _ in rows]
            if keys and begin <= keys[0] and keys[-1] < end and keys == sorted(keys):
                logger.warning(
                    "group %d: derived rows above entry %d were damaged, and repaired from node %d",
                    group.group_id,
                    above,
                    node_id,
                )
                return rows
        return []

    def _replace_rows(self, group: Group, begin: bytes, rows: list[Row]) -> bool:
        """Overwrites the rows and returns whether they are now readable."""
        end = rows[-1][1] + b"\0"
        batch = self._engine.new_batch()
        batch.delete_range(begin, end)
        for _, key, value in rows:
            batch.put(key, value)
        group.machine.delete_stale_rows(batch)  # the other replica may have applied less
        self._engine.write(batch)
        try:
            for _ in self._engine.scan(begin, end):
                pass
        except CorruptRow as error:
            self._failed(group, error)
            return False
        return True

    async def _repair_pages(self, group: Group, begin: bytes, end: bytes) -> bool:
        """Scans the pages in batches, and fetches copies from each damaged one on."""
        has_pages = False
        while group.failure is None:
            try:
                pages = self._local_pages(group, begin, end)
                if not (pages or has_pages):
                    raise CorruptPage("a page is missing", begin, is_located=True)
            except CorruptPage as error:
                if not (pages := await self._fetch_pages(group, error, end)):
                    logger.error("group %d: %s, and no replica has it", group.group_id, error)
                    return False
            except CorruptRow:
                return False  # The store has reported the loss of its checkpoint.
            if not (pages and end):
                return True
            has_pages, begin = True, pages[-1][0][len(PAGE) :] + b"\0"
            await asyncio.sleep(0)
        return False

    def _local_pages(self, group: Group, begin: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Returns a batch, which ends before a damaged page. Raises CorruptRow if that is first."""
        found, size = list[tuple[bytes, bytes]](), 0
        try:
            for page in islice(group.snapshots.pages(self._engine, begin, end), _ROWS_PER_BATCH):
                found.append(page)
                if (size := size + len(page[1])) >= _PAGE_BYTES_PER_BATCH:
                    break
        except CorruptPage:
            if not found:
                raise
        return found

    async def _fetch_pages(
        self, group: Group, damage: CorruptPage, end: bytes
    ) -> list[tuple[bytes, bytes]]:
        """Returns the local pages from the damage on, once copies have made them readable."""
        request = pb.RepairRequest(asks_pages=True, first_page=damage.name, end_page=end)
        has_copies = False
        async for node_id, answer in self._ask_replicas(group, request):
            has_copies |= bool(answer.rows)
            with suppress(CorruptRow, ValueError):
                batch = self._engine.new_batch()
                group.snapshots.repair_pages(batch, [(row.key, row.value) for row in answer.rows])
                self._engine.write(batch)
                if pages := self._local_pages(group, damage.name, end):
                    text = "group %d: %s. It is repaired from node %d"
                    logger.warning(text, group.group_id, damage, node_id)
                    return pages
        if has_copies and not damage.is_located:
            self._failed(group, damage)
        return []

    async def _ask_replicas(
        self, group: Group, request: pb.RepairRequest
    ) -> AsyncIterator[tuple[int, pb.RepairResponse]]:
        """Yields (node id, response) from each other replica that answers, until this one stops."""
        request.group_id = group.group_id
        for member in group.configuration.members():
            node_id = self._node_of(member)
            if member == group.replica_id or not node_id:
                continue
            try:
                answer = await self._calls.ask(node_id, _REPAIR, request, timeout_s=_TIMEOUT_S)
            except PeerError as error:
                logger.info(
                    "group %d: could not be repaired from node %d: %s",
                    group.group_id,
                    node_id,
                    error,
                )
                continue
            if group.failure is not None:
                return
            yield node_id, answer


def _decode_entry(index: int, answer: bytes) -> Entry | None:
    """Returns the decoded entry, or None if it is corrupt."""
    try:
        return Entry.decode(index, answer)
    except ValueError:
        return None
