"""Frees the space of trimmed records on a follower that has no room to catch up.

Such a follower would never reach the trims, because they lie behind records that it cannot store.
It therefore asks its leader what has been trimmed, and deletes the bodies of those batches. Its
state and its index rows stay, so a read finds the batches damaged instead of skipping them.

The replica may still vote. The trims are committed, so it cannot lead before it has applied them,
except by a forced recovery.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from itertools import islice

from cluster.api import Cluster, peer_method
from cluster.interfaces import CorruptRow, PeerError
from node.base.work.pace import BACKGROUND_PAUSE_S, pause_if_due
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.rows import trimmed_ranges
from node.store.replica.shared_store import SharedStore
from node.v1.shared_pb2 import TrimsRequest, TrimsResponse

logger = logging.getLogger(__name__)

_TRIMS = peer_method("replica.trims", TrimsRequest, TrimsResponse)
_TIMEOUT_S = 2.0
_PAUSE_S_MIN = 2.0
_PAUSE_FACTOR = 4  # A pass over very many queues takes at most a fifth of the time.
_INSTANCES_PER_CALL = 64
_RANGES_PER_CALL = 10_000


class MissedTrims:
    """Asks on behalf of this node's followers, and answers for its leaders."""

    def __init__(self, cluster: Cluster, replicas: LocalReplicas) -> None:
        self._cluster = cluster
        self._replicas = replicas
        self._engine = cluster.platform.engine
        cluster.calls.serve(_TRIMS, self._serve)

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            group_ids = await self._cluster.groups_without_room()
            started = loop.time()
            for local in filter(None, map(self._replicas.of_raft_group, group_ids)):
                try:
                    await self._free(local)
                except (PeerError, CorruptRow) as error:
                    logger.debug("group %d: cannot apply missed trims: %s", local.group_id, error)
                del local  # The wait would keep it in memory after its deletion.
            await asyncio.sleep(max(_PAUSE_S_MIN, _PAUSE_FACTOR * (loop.time() - started)))

    async def _serve(self, request: TrimsRequest) -> TrimsResponse:
        local = self._replicas.of_raft_group(request.group_id)
        if (
            not local
            or not local.raft.is_leader
            or local.raft.applied_index < request.applied_index
        ):
            raise PeerError("NOT_LEADER", f"group {request.group_id} is not led here")
        store = local.store
        response = TrimsResponse()
        count = 0
        for number in request.numbers:
            try:
                machine = (
                    store.cache.machine_of(number)
                    if isinstance(store, SharedStore)
                    else store.machine
                )
                ranges = trimmed_ranges(machine)
            except CorruptRow as error:
                raise PeerError("CORRUPT", str(error)) from error
            firsts, ends = zip(*ranges, strict=True)
            response.partitions.add(first_offsets=firsts, end_offsets=ends)
            count += len(ranges)
            if count >= _RANGES_PER_CALL:
                break
        return response

    async def _free(self, local: LocalReplica) -> None:
        """Deletes what the leader has trimmed. It stops if the replica continues meanwhile."""
        group = local.raft
        if group.checkpointing or (leader := self._cluster.leader_of(group.group_id)) is None:
            return
        await self._cluster.checkpoint(group, lambda: None)
        index = group.checkpoint_index
        store = local.store
        unasked: Iterator[int] = store.numbers() if isinstance(store, SharedStore) else iter([0])
        numbers: list[int] = []
        while numbers := [*numbers, *islice(unasked, _INSTANCES_PER_CALL - len(numbers))]:
            request = TrimsRequest(group_id=group.group_id, applied_index=index, numbers=numbers)
            response = await self._cluster.calls.ask(
                leader[0], _TRIMS, request, timeout_s=_TIMEOUT_S
            )
            for trimmed in response.partitions:
                number = numbers.pop(0)
                for first, end in zip(trimmed.first_offsets, trimmed.end_offsets, strict=True):
                    if group.failure is not None or group.applied_index != index:
                        return
                    self._delete(local, number, first, end)
                    await pause_if_due(BACKGROUND_PAUSE_S)

    def _delete(self, local: LocalReplica, number: int, first: int, end: int) -> None:
        log = local.log
        # Only entries below the Raft log can be deleted.
        log.compact(self._engine.open_batch(), local.raft.checkpoint_index)
        if isinstance(local.store, SharedStore):
            local.store.delete_bodies(number, first, end)
            return
        index = local.store.index
        if not (offsets := index.whole_batches(first, end)):
            return
        first_index = next(index.local_rows(offsets.start)).entry_index
        last_index = next(index.local_rows(offsets.stop - 1)).entry_index
        if last_index >= log.first_index and log.staged_index:  # The fetched part is outdated.
            batch = self._engine.new_batch()
            log.unstage(batch)
            local.store.delete_stale_rows(batch)
            self._engine.write(batch)
        last_index = min(last_index, log.first_index - 1)
        if first_index <= last_index and log.bytes_between(first_index, last_index) > 0:
            log.delete_ranges(self._engine.open_batch(), [(first_index, last_index, 0)])
