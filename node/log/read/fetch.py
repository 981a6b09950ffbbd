"""Serves fetches: single reads of many partitions at given offsets, which may wait for records.

A partition is read from the replica on this node, or through a Read if there is none. Only its
leader knows where it ends, so any other node asks the leader before it reports an end. Whatever
stable offset is reported, a replica returns committed records only below its own.

Offloaded records count only once they are cached, so the store never delays other partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import NamedTuple

from cluster.api import Leadership
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.base.records.kafka_batches import KAFKA_ENCODED
from node.base.records.parts import BatchPart
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.rpc.fan_out import ask_all
from node.log.read.local import Cursor, LocalSource, check_cached, local_voter
from node.log.read.offsets import Offsets
from node.log.read.request import MESSAGE_BYTES_MAX
from node.log.read.service import ReadService
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_bytes
from node.store.tiering.errors import NotCached
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb

# A partition that another node does not answer for delays the rest of its fetch this long.
ASK_S = 1.0
# A follower that keeps up serves for this long after the leader has confirmed the end.
CONFIRMED_S = 5.0
# A follower stops serving its zone if it lacks records that were confirmed this long ago.
LAG_S = 2.0
REMOTE_PARTITIONS_MAX = 64
_CONFIRMATIONS_MAX = 20_000
_ROWS_MAX = 1_000
# A fetch reads offloaded records of so many partitions. More would evict each other's blocks.
_OFFLOADED_MAX = 4


@dataclass(slots=True, eq=False)
class FetchedPartition:
    """Tracks one partition of a fetch. Its bounds are valid unless it is `refused`.

    With `committed_only`, reading stops at `stable_offset`, and otherwise at `end_offset`.
    """

    name: str
    partition: int
    offset: int  # Reading advances this, also past removed records.
    first_offset: int = 0
    end_offset: int = 0
    refused: RequestRefused | None = None
    topic: Topic | None = None
    group_id: int = 0
    local: LocalReplica | None = None
    committed_only: bool = True
    stable_offset: int = 0
    fetcher: Fetcher | None = None  # exists if its next batch had to be fetched from the store
    prefers_replica: bool = False  # The client chose a follower, and accepts a brief lag.

    @property
    def readable_end(self) -> int:
        return self.stable_offset if self.committed_only else self.end_offset

    def readable_in(self, local: LocalReplica) -> int:
        """Returns the offset up to which this replica can serve the fetch."""
        machine = local.store.machine
        return machine.stable_offset if self.committed_only else machine.visible_end


class PartitionReplicas(NamedTuple):
    """Lists nodes. `leader` is 0 if it is unknown, and only the leader knows `in_sync`."""

    leader: int
    voters: list[int]
    in_sync: list[int]


class _Target(NamedTuple):
    """Holds ends that a follower must reach by a loop time."""

    stable_offset: int
    end_offset: int
    due_at: float

    def is_reached(self, local: LocalReplica) -> bool:
        machine = local.store.machine
        is_stable = machine.stable_offset >= self.stable_offset
        return is_stable and machine.visible_end >= self.end_offset


class _Confirmation(NamedTuple):
    """Holds the ends that a partition's leader has reported, until the loop time `expires_at`."""

    leadership: Leadership | None
    stable_offset: int
    end_offset: int
    expires_at: float
    target: _Target  # from the oldest confirmation that the local replica has not caught up with


class FetchService:
    """Serves the fetches of a node, and caches the ends that leaders have confirmed."""

    def __init__(self, router: PartitionRouter, offsets: Offsets, reading: ReadService) -> None:
        self._router = router
        self._offsets = offsets
        self._reading = reading
        self._confirmed: dict[int, _Confirmation] = {}  # by group

    async def wait(
        self,
        partitions: Sequence[FetchedPartition],
        call: Call,
        *,
        min_bytes: int,
        wait_s: float,
        woken: asyncio.Event,
    ) -> None:
        """Returns once there are `min_bytes`, a partition is refused, or `woken` is set.

        The caller must have set the topic of every partition that is not refused.
        """
        deadline = Deadline(wait_s)
        # A denial lasts, so answering it at once would make the client poll its other topics.
        partitions = [
            fetched
            for fetched in partitions
            if not fetched.refused or fetched.refused.reason != "PERMISSION_DENIED"
        ]
        await self._locate([fetched for fetched in partitions if fetched.refused is None])
        if not partitions or any(fetched.refused for fetched in partitions):
            return
        for fetched in partitions:
            self._reload(fetched)
        cached = _start_fetching(partitions)
        missing = self._missing_bytes(cached, min_bytes)
        if deadline.left_s() > 0 and missing > 0:
            await self._await_bytes(cached, partitions, call, missing, deadline, woken)
        for fetched in partitions:
            self._reload(fetched)
            if fetched.local is not None:
                self._update_bounds(fetched, fetched.local)
                if fetched.refused is None and self._is_behind(fetched, fetched.local):
                    fetched.refused = RequestRefused(
                        "NOT_LEADER", "the replica on this node is behind"
                    )

    async def read(self, fetched: FetchedPartition, call: Call, bytes_max: int) -> list[BatchPart]:
        """Returns the next batches as they are stored, about one turn or `bytes_max` of them.

        It advances the offset unless nothing more can be read for now. Raises RequestRefused.
        """
        self._reload(fetched)
        if fetched.local is None:
            return await self._read_remote(fetched, call, bytes_max)
        return await self._read_local(fetched, fetched.local, bytes_max)

    def count_sent(self, records: int, batch_bytes: int) -> None:
        self._reading.count_sent(records, batch_bytes)

    def replicas(self, fetched: FetchedPartition) -> PartitionReplicas:
        leader, _ = self._router.leadership(fetched.group_id) or (0, 0)
        if (row := self._router.catalog.host_group(fetched.group_id)) is None:
            return PartitionReplicas(leader, [], [])
        voters = {row.node_of(voter): voter for voter in row.observed.voters or row.founding}
        if (local := self._router.led_here(fetched.group_id, loads=False)) is None:
            return PartitionReplicas(leader, list(voters), [])
        is_voter = local.raft.configuration.is_voter
        in_sync = [
            n for n, voter in voters.items() if is_voter(voter) and local.raft.is_in_sync(voter)
        ]
        return PartitionReplicas(leader, list(voters), in_sync)

    def _reload(self, fetched: FetchedPartition) -> None:
        """Replaces a replica that was unloaded or removed during a wait."""
        if fetched.local is not None and fetched.local.group.failure is not None:
            fetched.local = local_voter(self._router, fetched.group_id)

    async def _locate(self, partitions: Sequence[FetchedPartition]) -> None:
        """Finds the local replica and the bounds of each partition, or refuses it."""
        to_ask = []
        remote = 0
        for fetched in partitions:
            fetched.local = local = local_voter(self._router, fetched.group_id)
            if local is None:
                remote += 1
            if local is None and remote > REMOTE_PARTITIONS_MAX:
                fetched.refused = RequestRefused("NOT_LEADER", "this node has no replica")
            elif local is not None and self._use_known_end(fetched, local):
                self._update_bounds(fetched, local)
            else:
                to_ask.append(fetched)
        if to_ask:
            await ask_all(
                to_ask,
                partial(self._ask_leader, Deadline(ASK_S)),
                comes_last=lambda fetched: self._router.is_leaderless(fetched.group_id),
            )

    def _use_known_end(self, fetched: FetchedPartition, local: LocalReplica) -> bool:
        """Returns whether the leader need not be asked, and then gives a follower's fetch the ends
        that it has confirmed. Even a leader asks about an offset beyond its end, because it may
        have been deposed."""
        if fetched.offset > local.store.machine.visible_end:
            return False
        if self._router.led_here(fetched.group_id) is not None:
            return True
        confirmation = self._confirmed.get(fetched.group_id)
        if confirmation is None or confirmation.expires_at <= asyncio.get_running_loop().time():
            return False
        fetched.stable_offset = confirmation.stable_offset
        fetched.end_offset = confirmation.end_offset
        is_same_leader = confirmation.leadership == self._router.leadership(fetched.group_id)
        return is_same_leader and self._router.keeps_up(local)

    async def _ask_leader(self, deadline: Deadline, fetched: FetchedPartition) -> None:
        """Sets the partition's bounds to the leader's, and caches them as a confirmation."""
        queries = [
            admin.OffsetQuery(start=pb.StartPosition(earliest=pb.Earliest())),
            admin.OffsetQuery(),
            admin.OffsetQuery(include_uncommitted=True),
        ]
        leadership = self._router.leadership(fetched.group_id)
        try:
            first, stable, end = await self._offsets.of_partition(
                fetched.group_id, queries, pb.TIME_BY_APPENDED, deadline
            )
        except RequestRefused as refused:
            fetched.refused = refused
            return
        fetched.first_offset = first.offset
        fetched.stable_offset = stable.offset
        fetched.end_offset = end.offset
        if len(self._confirmed) >= _CONFIRMATIONS_MAX:
            self._confirmed.clear()
        now = asyncio.get_running_loop().time()
        confirmation = self._confirmed.get(fetched.group_id)
        target = _Target(fetched.stable_offset, fetched.end_offset, now + LAG_S)
        if (
            confirmation is not None
            and fetched.local is not None
            and not confirmation.target.is_reached(fetched.local)
        ):
            target = confirmation.target
        self._confirmed[fetched.group_id] = _Confirmation(
            leadership, fetched.stable_offset, fetched.end_offset, now + CONFIRMED_S, target
        )
        self._update_bounds(fetched, fetched.local)

    def _update_bounds(self, fetched: FetchedPartition, local: LocalReplica | None) -> None:
        """Raises the partition's bounds to those of the replica, and refuses an offset outside
        them. Bounds only rise, so the higher of two values is the newer one."""
        if local is not None:
            machine = local.store.machine
            fetched.first_offset = max(fetched.first_offset, machine.first_offset)
            fetched.end_offset = max(fetched.end_offset, machine.visible_end)
            fetched.stable_offset = max(fetched.stable_offset, machine.stable_offset)
        if not fetched.first_offset <= fetched.offset <= fetched.end_offset:
            bounds = f"{fetched.first_offset} to {fetched.end_offset}"
            text = f"offset {fetched.offset} is not within {bounds}"
            fetched.refused = RequestRefused("OFFSET_OUT_OF_RANGE", text)

    def _is_behind(self, fetched: FetchedPartition, local: LocalReplica) -> bool:
        """Returns whether an empty result would hide records that other replicas may have.

        A replica that the client prefers may always be a moment behind, but not for long.
        """
        if (
            fetched.prefers_replica
            and (confirmation := self._confirmed.get(fetched.group_id)) is not None
        ):
            is_due = confirmation.target.due_at <= asyncio.get_running_loop().time()
            if is_due and not confirmation.target.is_reached(local):
                return True
        if fetched.offset < fetched.readable_in(local):
            return False
        hides_records = fetched.offset < fetched.readable_end and not fetched.prefers_replica
        return hides_records or not self._router.keeps_up(local)

    def _missing_bytes(self, partitions: Sequence[FetchedPartition], min_bytes: int) -> int:
        """Returns how much of `min_bytes` is not readable yet. Records on another node cannot be
        measured here, and count as enough."""
        for fetched in partitions:
            if min_bytes <= 0 or fetched.offset >= fetched.readable_end:
                continue
            if fetched.local is None:
                return 0
            end = fetched.readable_in(fetched.local)
            if fetched.offset < end:
                min_bytes -= _stored_bytes(fetched.local, fetched.offset, end, min_bytes)
        return min_bytes

    async def _await_bytes(
        self,
        cached: Sequence[FetchedPartition],
        partitions: Sequence[FetchedPartition],
        call: Call,
        missing: int,
        deadline: Deadline,
        woken: asyncio.Event,
    ) -> None:
        """Waits until `missing` more bytes are readable, or the remote store or another node has
        records."""
        # Each partition's bytes ever stored, its readable end, and whether all was readable.
        last_seen: dict[FetchedPartition, tuple[int, int, bool]] = {}

        def on_change(fetched: FetchedPartition, local: LocalReplica) -> None:
            nonlocal missing
            machine = local.store.machine
            end = machine.stable_offset if fetched.committed_only else machine.visible_end
            stored_bytes, counted_end, was_all_readable = last_seen[fetched]
            is_all_readable = end == machine.visible_end
            if end > max(fetched.offset, counted_end):
                if was_all_readable and is_all_readable:
                    missing -= machine.stored_bytes_ever - stored_bytes
                else:  # The end of a transaction reveals records without adding bytes.
                    missing -= _stored_bytes(local, max(fetched.offset, counted_end), end, missing)
            last_seen[fetched] = machine.stored_bytes_ever, end, is_all_readable
            if missing <= 0 or machine.first_offset > fetched.offset or local.group.failure:
                woken.set()

        tasks = TaskGroup("fetch")
        try:
            with ExitStack() as listening, suppress(TimeoutError):
                for fetched in partitions:
                    if fetched.fetcher is not None:
                        tasks.start(_await_store(fetched, woken.set), name="store")
                for fetched in cached:
                    if fetched.local is None:
                        tasks.start(self._watch_remote(fetched, call, woken.set), name="watch")
                        continue
                    store = fetched.local.store
                    listener = partial(on_change, fetched, fetched.local)
                    machine = store.machine
                    end = fetched.readable_in(fetched.local)
                    last_seen[fetched] = machine.stored_bytes_ever, end, end == machine.visible_end
                    store.listeners.append(listener)
                    listening.callback(store.listeners.remove, listener)
                async with asyncio.timeout_at(deadline.at):
                    await woken.wait()
        finally:
            await tasks.cancel_and_wait()

    async def _read_local(
        self, fetched: FetchedPartition, local: LocalReplica, bytes_max: int
    ) -> list[BatchPart]:
        assert fetched.topic is not None
        self._update_bounds(fetched, local)  # Retention may have passed the offset meanwhile.
        if fetched.refused is not None or fetched.offset >= fetched.readable_in(local):
            return []
        cursor = Cursor(fetched.partition, fetched.group_id, fetched.offset)
        cursor.includes_uncommitted = not fetched.committed_only
        source = LocalSource(cursor, local, fetched.topic.topic_id)
        try:
            parts = source.take_parts(_needs_encoding, bytes_max=bytes_max)
        except NotCached:
            return []  # The next fetch waits for it.
        except (CorruptEntry, CorruptRow) as error:
            if await self._router.repair(local, error):
                return []
            raise refused_of(error) from error
        records = cursor.next_offset - fetched.offset
        self._router.load.delivered(fetched.group_id, records, has_backlog=source.has_more)
        fetched.offset = cursor.next_offset
        return parts

    async def _read_remote(
        self, fetched: FetchedPartition, call: Call, bytes_max: int
    ) -> list[BatchPart]:
        parts: list[BatchPart] = []
        if fetched.offset >= fetched.readable_end:
            return parts
        try:
            responses = self._follow(fetched, call, until_offset=fetched.readable_end)
            async with asyncio.timeout(ASK_S), aclosing(responses):
                async for response in responses:
                    if response.HasField("delivery"):
                        part = _relayed_part(response.delivery)
                        parts.append(part)
                        fetched.offset = part.next_offset
                        bytes_max -= len(part.batch)
                        if bytes_max <= 0:
                            break
                    elif response.HasField("end_of_partition"):
                        if response.end_of_partition.HasField("error"):
                            raise RequestRefused.from_error(response.end_of_partition.error)
                        fetched.offset = fetched.readable_end
        except (TimeoutError, RequestRefused) as error:
            if not parts:
                raise RequestRefused("NOT_LEADER", f"no replica can be read: {error}") from error
        return parts

    async def _watch_remote(
        self, fetched: FetchedPartition, call: Call, wake: Callable[[], None]
    ) -> None:
        try:
            async with aclosing(self._follow(fetched, call, until_offset=None)) as responses:
                async for response in responses:
                    if response.HasField("delivery"):
                        fetched.end_offset = max(fetched.end_offset, response.delivery.next_offset)
                        if fetched.committed_only:
                            fetched.stable_offset = response.delivery.next_offset
                        break
        except RequestRefused as refused:
            fetched.refused = RequestRefused("NOT_LEADER", f"no replica can be read: {refused}")
        wake()

    def _follow(
        self, fetched: FetchedPartition, call: Call, *, until_offset: int | None
    ) -> AsyncGenerator[wire.ReadResponse]:
        assert fetched.topic is not None
        start = pb.StartPosition(offset=fetched.offset)
        wanted = pb.ReadPartition(
            partition=fetched.partition, start=start, until_offset=until_offset
        )
        request = pb.ReadRequest(
            topic=fetched.topic.name,
            topic_id=fetched.topic.topic_id,
            partitions=[wanted],
            follow=True,
            max_message_bytes=MESSAGE_BYTES_MAX,
            include_uncommitted=not fetched.committed_only,
        )
        # Every response is taken at once, so this reader never has to be dropped.
        return self._reading.read(request, call, drop=lambda: None)


def _start_fetching(partitions: Sequence[FetchedPartition]) -> list[FetchedPartition]:
    """Begins to fetch the first few missing batches. Returns the partitions that miss none."""
    cached = []
    offloaded = 0
    for fetched in partitions:
        try:
            if (
                fetched.local is not None
                and fetched.offset < fetched.local.store.machine.local_offset
            ):
                offloaded += 1
                check_cached(fetched.local, fetched.offset)
        except NotCached as miss:
            if offloaded <= _OFFLOADED_MAX:
                fetched.fetcher = Fetcher()
                miss.start()
            continue
        except CorruptEntry, CorruptRow:
            pass  # Reading will repair it.
        cached.append(fetched)
    return cached


async def _await_store(fetched: FetchedPartition, wake: Callable[[], None]) -> None:
    """Calls `wake` when the next batch has arrived from the remote store. A failure does not end
    the wait, or the client would repeat its fetch without a pause."""
    assert fetched.local is not None
    assert fetched.fetcher is not None
    try:
        await fetched.fetcher.read(check_cached, fetched.local, fetched.offset)
    except (CorruptEntry, CorruptRow) as failure:
        fetched.refused = refused_of(failure)
    else:
        wake()


def _stored_bytes(local: LocalReplica, offset: int, end: int, enough: int) -> int:
    """Counts the bytes from `offset` to `end`. If that is not cheap, it assumes enough."""
    if enough == 1:
        return enough
    size = 0
    with suppress(CorruptRow):  # Reading will repair the row.
        rows = takewhile(lambda row: row.base_offset < end, local.store.live_rows(offset))
        for count, row in enumerate(rows):
            size += row_bytes(row)
            if size >= enough or count == _ROWS_MAX:
                break
        else:
            return size or enough  # Only removed records remain, which the reader must skip.
    return enough


def _needs_encoding(features: int) -> bool:
    """Returns whether even a whole batch with these features has to be encoded for a fetch."""
    return not features & KAFKA_ENCODED


def _relayed_part(delivery: wire.Delivery) -> BatchPart:
    return BatchPart(
        delivery.base_offset, delivery.next_offset, delivery.append_time_ms, delivery.batch
    )
