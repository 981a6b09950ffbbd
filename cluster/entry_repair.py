"""Repairs a corrupt entry or derived row from another replica that has an intact copy.

Only committed entries are repaired, because only they and their rows are identical on all replicas.
An entry's CRC covers its index and term, so no other entry can be mistaken for it. A row is
accepted only within the machine's row range.

A row shares a file block with many others, and a corrupt block cannot be scanned even after its
rows are overwritten. Replaced rows are therefore read back. If that still fails, only this replica
stops, and the rest of its group continues to serve.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from itertools import islice

from cluster.calls import PeerCalls, peer_method
from cluster.group import Group
from cluster.interfaces import CorruptEntry, CorruptRow, Engine, PeerError
from cluster.raft.messages import Entry
from cluster.tasks import TaskGroup
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_REPAIR = peer_method("replica.repair", pb.RepairRequest, pb.RepairResponse)
_TIMEOUT_S = 2.0
_RETRY_DELAY_S = 1.0  # after a failed attempt, since readers keep requesting the entry
_ROWS_PER_BATCH = 1_000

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
        self._running: dict[tuple[int, int], asyncio.Task[bool]] = {}
        calls.serve(_REPAIR, self._serve)

    async def repair(self, group: Group, index: int) -> bool:
        """Repairs a corrupt or missing entry, or all derived rows if `index` is 0, and returns
        whether the data is now readable.

        Concurrent callers share one attempt, as do those that arrive shortly after it has failed.
        """
        key = (group.group_id, index)
        task = self._running.get(key)
        if task is None:
            attempt = self._repair_entry(group, index) if index else self._repair_rows(group)
            task = self._tasks.start(attempt, name=f"repair-{key[0]}-{index}")
            self._running[key] = task
            task.add_done_callback(partial(self._attempt_ended, key))
        return await asyncio.shield(task)

    def _attempt_ended(self, key: tuple[int, int], task: asyncio.Task[bool]) -> None:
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
        async for node_id, answer in self._ask_replicas(group, index):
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
        async for node_id, answer in self._ask_replicas(group, above, asks_rows=True):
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

    async def _ask_replicas(
        self, group: Group, index: int, *, asks_rows: bool = False
    ) -> AsyncIterator[tuple[int, pb.RepairResponse]]:
        """Yields (node id, response) from each other replica that answers, until this one stops."""
        request = pb.RepairRequest(group_id=group.group_id, index=index, asks_rows=asks_rows)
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
