"""Rule R10 on whole nodes: a replica that fell behind the others' logs is brought up to date by
a checkpoint, whatever happens to the fetch; and how many are fetched at a time is bounded (R19)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext

import pytest

from cluster.catch_ups import CatchUps
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.group import Group
from cluster.interfaces import CatchUpChunk, CatchUpRequest, PeerError
from cluster.snapshot import CatchUpFetcher, CatchUpServer
from cluster.space import Claim, Purpose
from cluster.tasks import TaskGroup
from cluster.v1.calls_pb2 import RecoveryRequest
from node.partition.cleanup.holes import Hole
from node.partition.commands import Append, CommitPositions, PositionCommit, Trim
from node.store.replica import codec
from node.store.storage import keys
from tests.simulation.cluster import SimCluster
from tests.simulation.damage import change_checkpoint_version, replica_of
from tests.simulation.harness import simulated
from tests.simulation.memory_engine import MemoryEngine
from tests.simulation.replica.test_repairing import lead
from tests.simulation.replication.writers import Writer, agreed, first_group

BEHIND = 250  # records; the logs keep about 100 for laggards in these clusters


@simulated.extend
async def one_behind(cluster: SimCluster):
    """A cluster whose node 3 was down while BEHIND records were written to the only group of a
    topic, until no log serves it any more."""
    await cluster.create_topic("default/t", partitions=1)
    group_id = first_group(cluster, "default/t")
    await Writer(cluster, group_id, 1).write(5)
    stopped_at = max(local.group.last_index for local in cluster.replicas(group_id))
    await cluster.nodes[3].crash()
    await Writer(cluster, group_id, 2).write(BEHIND)
    first = [local.group.log.first_index for local in cluster.replicas(group_id)]
    assert min(first) > stopped_at + 1, f"logs from {first} still serve {stopped_at}"
    yield cluster, group_id


def caught_up(cluster: SimCluster, group_id: int) -> bool:
    broker = cluster.nodes[3].broker
    local = broker.replicas.get(group_id) if broker is not None else None
    return local is not None and local.group.checkpoint_index > 5


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(4))
@one_behind
async def test_r10_a_broken_catch_up_goes_on_until_it_is_done(cluster, group_id, *, seed):
    """Bug class 32: snapshots that break must neither wedge the replica nor leave half of one."""
    cluster.network.faults.catch_up_break = 0.4
    cluster.nodes[3].start()
    await cluster.until(lambda: caught_up(cluster, group_id), "a catch-up")
    cluster.network.faults.catch_up_break = 0.0
    await agreed(cluster, group_id)


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(4))
@one_behind
async def test_r10_a_crash_during_a_catch_up_leaves_the_old_replica_or_the_new_one(
    cluster, group_id, *, seed
):
    """Bug class 18: a crash in the middle of an installation, at either end."""
    random = cluster.random
    for _ in range(4):
        cluster.nodes[3].start()
        await asyncio.sleep(random.uniform(0.05, 0.8))
        if random.random() < 0.4:
            other = cluster.nodes[random.choice((1, 2))]
            await other.crash()
            other.start()
        await cluster.nodes[3].crash()
    cluster.nodes[3].start()
    await agreed(cluster, group_id)


@pytest.mark.longer
@simulated(checkpoint_entries_max=5)
async def test_r10_senders_that_are_gone_hold_nobody_up(cluster):
    """Bug class 32, of others: as many fetches as run at a time wait for a node that is silent."""
    await cluster.create_topic("default/t", partitions=3)
    topic = cluster.brokers()[0].controller.catalog.topic_by_name("default/t")
    assert topic is not None
    await cluster.until(lambda: all(map(cluster.leader, topic.group_ids)), "leaders")
    await cluster.nodes[3].crash()
    for producer_id in range(1, 5):  # a log is cut only by its second checkpoint
        for group_id in topic.group_ids:
            await Writer(cluster, group_id, producer_id).write(10)
        await asyncio.sleep(0.2)
    for group_id in topic.group_ids:
        assert all(local.group.log.first_index > 5 for local in cluster.replicas(group_id))
    *of_one, of_two = topic.group_ids
    for group_id in of_one:
        await lead(cluster, cluster.nodes[1], group_id)
    await lead(cluster, cluster.nodes[2], of_two)

    # Node 3 opens its replicas only once it hears from the controller's leader.
    first, second = (b.cluster.host.groups[CONTROLLER_GROUP_ID] for b in cluster.brokers())
    if second.is_leader:
        second.transfer_leadership(first.replica_id)
    await cluster.until(lambda: first.is_leader, "node 1 to lead the controller")

    cluster.network.partition([2], [3])
    cluster.network.faults.catch_up_break = 1.0
    cluster.nodes[3].start()
    await cluster.until(lambda: ordered(cluster, of_one), "orders to fetch from node 1")
    cluster.network.partition([1], [3])
    for way in ((2, 3), (3, 2)):
        cluster.network.unblock(*way)
    cluster.network.faults.catch_up_break = 0.0
    late = replica_of(cluster.nodes[3], of_two)
    await cluster.until(lambda: late.store.machine.next_offset == 40, "what node 2 has")
    assert ordered(cluster, of_one)
    cluster.network.heal()
    for group_id in topic.group_ids:
        await agreed(cluster, group_id)


def ordered(cluster: SimCluster, group_ids: list[int]) -> bool:
    """Whether node 3 is to fetch a checkpoint for each of them."""
    broker = cluster.nodes[3].broker
    locals_ = [broker.replicas.get(group_id) for group_id in group_ids] if broker else [None]
    return all(local is not None and local.group.core.install for local in locals_)


def request_to(group: Group) -> CatchUpRequest:
    return CatchUpRequest(
        group_id=group.group_id,
        from_replica=group.replica_id,
        to_replica=99,
        applied_index=0,
        staged_index=0,
    )


def catch_up_server(
    cluster: SimCluster, group_id: int, *, served_max: int
) -> tuple[Group, CatchUpServer]:
    """The leader's group and a server of its checkpoints, in chunks small enough to interrupt."""
    local = cluster.leader(group_id)
    assert local is not None
    (host,) = [b.cluster.host for b in cluster.brokers() if b.replicas.get(group_id) is local]
    server = CatchUpServer(
        local.group.engine,
        served_max=served_max,
        chunk_bytes=100,
        repair=host.repair,
        repair_pages=host.repair_pages,
        renew=lambda _group: None,
    )
    return local.group, server


@pytest.mark.exhaustive
@one_behind
async def test_r10_the_log_stays_for_each_catch_up_that_is_served(cluster, group_id):
    """One that ends takes nothing from another of the same group."""
    group, server = catch_up_server(cluster, group_id, served_max=2)
    first, second = (server.serve(group, request_to(group)) for _ in range(2))
    meta = (await anext(first)).meta
    assert meta is not None
    await anext(second)
    async for _ in first:
        pass
    await Writer(cluster, group_id, 3).write(BEHIND)
    assert group.checkpoint_index > meta.index + 100
    assert group.log.first_index <= meta.index + 1
    async for _ in second:
        pass
    await Writer(cluster, group_id, 4).write(BEHIND)
    assert group.log.first_index > meta.index + 1


class Sender:
    """Takes catch-ups straight from the server of a node."""

    def __init__(self, cluster: SimCluster, key: bytes) -> None:
        self.cluster = cluster
        self.key = key

    async def fetch_catch_up(
        self, node_id: int, request: CatchUpRequest
    ) -> AsyncIterator[CatchUpChunk]:
        broker = self.cluster.nodes[node_id].broker
        assert broker is not None
        async for chunk in broker.cluster.catch_up(request):
            yield chunk


def fetch_from(sender: Sender, group: Group, tasks: TaskGroup) -> None:
    """Node 3 catches up by what this one sends."""
    broker = sender.cluster.nodes[3].broker
    assert broker is not None
    host = broker.cluster.host
    fetcher = CatchUpFetcher(
        broker.engine,
        sender,  # type: ignore[arg-type]
        tasks,
        CatchUps(host.transfers, {}),
        fetched_max=1,
        has_room=lambda _group_id: True,
        claim=lambda _group_id, size: nullcontext(Claim(Purpose.CATCH_UP, size)),
        checkpoint=lambda _group, _freezing: asyncio.sleep(0),
        node_of=host.peers.node_of,
        verify=lambda _group, _sender: asyncio.sleep(0),
        installed=host._want,
        failed=host._stop_group,
    )
    fetcher.fetch(group)


class Forger(Sender):
    """Puts a row of its own into each."""

    forged = 0

    async def fetch_catch_up(
        self, node_id: int, request: CatchUpRequest
    ) -> AsyncIterator[CatchUpChunk]:
        async for chunk in super().fetch_catch_up(node_id, request):
            if chunk.entries:
                chunk.rows = [*chunk.rows, (self.key, b"forged")]
                self.forged += 1
            yield chunk


@pytest.mark.longer
@one_behind
async def test_r10_a_sender_writes_nothing_but_rows_of_its_group(cluster, group_id):
    """Rows come with their keys: one of them could be another group's vote."""
    cluster.network.faults.catch_up_break = 1.0
    cluster.nodes[3].start()
    await cluster.until(lambda: ordered(cluster, [group_id]), "an order to fetch")
    broker, group = cluster.nodes[3].broker, replica_of(cluster.nodes[3], group_id).group
    assert broker is not None
    begin, end = group.machine.row_range()
    for key in (begin[:-1] + b"h", end, b"", b"\xff" * 8 + b"n"):
        before = broker.engine.get(key)
        forger = Forger(cluster, key)
        async with TaskGroup("forged") as tasks:
            fetch_from(forger, group, tasks)
            await cluster.until(lambda forger=forger: forger.forged > 1, "two tries")
            tasks.cancel()
        assert broker.engine.get(key) == before
    cluster.network.faults.catch_up_break = 0.0
    await agreed(cluster, group_id)


class DamagedDisk(Sender):
    """Flips a bit of what the first fetch staged, just before it is switched to."""

    damaged = False

    async def fetch_catch_up(
        self, node_id: int, request: CatchUpRequest
    ) -> AsyncIterator[CatchUpChunk]:
        async for chunk in super().fetch_catch_up(node_id, request):
            if chunk.done and not self.damaged:
                engine = self.cluster.nodes[3].engine
                *_, (staged, _) = engine.scan(self.key, keys.prefix_end(self.key))
                engine.flip_bit(staged, 50)
                self.damaged = True
            yield chunk


@pytest.mark.longer
@one_behind
async def test_r10_a_damaged_checkpoint_is_written_anew_for_who_needs_it(cluster, group_id):
    """Its node has the state in memory."""
    prefix = keys.group_key(group_id, keys.CHECKPOINT_SEGMENT)
    leader = cluster.leader(group_id)
    assert leader is not None
    engine = leader.group.engine
    assert isinstance(engine, MemoryEngine)
    for key, _ in list(engine.scan(prefix, keys.prefix_end(prefix))):
        engine.flip_bit(key, 50)
    cluster.nodes[3].start()
    await cluster.until(lambda: caught_up(cluster, group_id), "a catch-up")
    await agreed(cluster, group_id)


@pytest.mark.longer
@one_behind
async def test_r10_a_damaged_row_of_a_catch_up_costs_another_fetch(cluster, group_id):
    """Nobody was promised it yet: neither the replica nor its node has lost anything."""
    cluster.network.faults.catch_up_break = 1.0
    cluster.nodes[3].start()
    await cluster.until(lambda: ordered(cluster, [group_id]), "an order to fetch")
    broker, group = cluster.nodes[3].broker, replica_of(cluster.nodes[3], group_id).group
    assert broker is not None
    disk = DamagedDisk(cluster, keys.group_key(group_id, keys.CHECKPOINT_SEGMENT))
    async with TaskGroup("damaged") as tasks:
        fetch_from(disk, group, tasks)
        await cluster.until(lambda: caught_up(cluster, group_id), "a catch-up")
    assert disk.damaged
    await agreed(cluster, group_id)


def knows_its_size(cluster: SimCluster, group_id: int) -> bool:
    """Whether the log of node 3 counts as large as what is stored of it."""
    entries = keys.group_key(group_id, keys.ENTRY)
    rows = cluster.nodes[3].engine.scan(entries, keys.prefix_end(entries))
    stored_bytes = sum(len(key) + len(row) for key, row in rows)
    return replica_of(cluster.nodes[3], group_id).log.log_bytes > 0.9 * stored_bytes


@pytest.mark.exhaustive
@simulated
async def test_a_replica_that_caught_up_knows_how_much_it_stores(cluster):
    """It never had the entries without records that the others have deleted. The size of its log
    decides whether what is trimmed is worth a checkpoint, and what is garbage on the disk."""
    await cluster.create_topic("default/t", partitions=1)
    group_id = first_group(cluster, "default/t")
    await Writer(cluster, group_id, 1).write(5)
    await cluster.nodes[3].crash()
    local = cluster.leader(group_id)
    assert local is not None
    for number in range(60):
        append = Append(local.store.stamp(), b"x" * 1_000, 1)
        await local.group.propose(codec.encode_append(append), append)
        for _ in range(10):
            done = CommitPositions(local.store.stamp(), (PositionCommit("s", number, 1),))
            await local.group.propose(codec.encode(done), done)
    cluster.nodes[3].start()
    await cluster.until(lambda: caught_up(cluster, group_id), "a catch-up")
    await Writer(cluster, group_id, 2).write(100)  # until its next checkpoint
    await agreed(cluster, group_id)
    assert knows_its_size(cluster, group_id)


@pytest.mark.longer
@simulated
async def test_a_hole_takes_no_size_off_a_log_that_was_fetched_without_it(cluster):
    await cluster.create_topic("default/t", partitions=1)
    group_id = first_group(cluster, "default/t")
    await Writer(cluster, group_id, 1).write(5)
    await cluster.nodes[3].crash()
    await Writer(cluster, group_id, 2).write(BEHIND)
    local = cluster.leader(group_id)
    assert local is not None
    first, last = (local.store.find(offset) for offset in (20, BEHIND - 20))
    assert first is not None
    assert last is not None
    hole = Hole(20, last.next_offset, 1_000, first.entry_index, last.entry_index)
    trim = Trim(local.store.stamp(), 0, (hole,))
    await local.group.propose(codec.encode(trim), trim)
    await Writer(cluster, group_id, 3).write(100)
    cluster.nodes[3].start()
    await cluster.until(lambda: caught_up(cluster, group_id), "a catch-up")
    await Writer(cluster, group_id, 4).write(100)  # until its next checkpoint
    await agreed(cluster, group_id)
    assert knows_its_size(cluster, group_id)


class Dying(Sender):
    """Sends all entries, and never the state after them."""

    async def fetch_catch_up(
        self, node_id: int, request: CatchUpRequest
    ) -> AsyncIterator[CatchUpChunk]:
        async for chunk in super().fetch_catch_up(node_id, request):
            if chunk.segments:
                raise PeerError("UNREACHABLE", "the sender died")
            yield chunk


@pytest.mark.longer
@one_behind
async def test_what_a_broken_catch_up_left_is_nothing_to_a_replica_that_goes_on_alone(
    cluster, group_id
):
    """The others are lost for good, and with them the records that it had fetched a part of. It
    gives their offsets to others."""
    cluster.network.faults.catch_up_break = 1.0
    cluster.nodes[3].start()
    await cluster.until(lambda: ordered(cluster, [group_id]), "an order to fetch")
    broker, local = cluster.nodes[3].broker, replica_of(cluster.nodes[3], group_id)
    assert broker is not None
    async with TaskGroup("dying") as tasks:
        fetch_from(Dying(cluster, b""), local.group, tasks)
        await cluster.until(lambda: local.log.staged_index, "some entries")
        tasks.cancel()
    for node_id in (1, 2):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(5.0)
    assert local.store.machine.next_offset == 5
    await broker.cluster.recovery.go_on(group_id, 3)
    await cluster.until(lambda: local.group.is_leader, "a leader")
    for number in range(3):
        command = Append(local.store.stamp(), b"%d" % number, 10)
        await local.group.propose(codec.encode_append(command), command)
    found = [local.store.read(offset, bytes_max=1)[0] for offset in range(5, 35)]
    assert [batch.batch for batch in found] == [b"%d" % (at // 10) for at in range(30)]
    assert not local.log.staged_index, "a later catch-up would go on from there"


@pytest.mark.longer
@one_behind
async def test_a_catch_up_begins_anew_when_a_recovery_looks_at_its_replica(cluster, group_id):
    """Another replica may be the one that goes on, and know nothing of what was fetched."""
    cluster.network.faults.bytes_per_ms = 100.0
    cluster.nodes[3].start()
    await cluster.until(lambda: ordered(cluster, [group_id]), "an order to fetch")
    broker, local = cluster.nodes[3].broker, replica_of(cluster.nodes[3], group_id)
    assert broker is not None
    await cluster.until(lambda: local.log.staged_index, "some entries")
    assert list(local.store.index.rows(5)), "rows came with them"
    await broker.cluster.recovery._probe(RecoveryRequest(group_id=group_id))
    assert not local.log.staged_index
    assert not list(local.store.index.rows(5))
    await cluster.until(lambda: caught_up(cluster, group_id), "a catch-up")
    await agreed(cluster, group_id)
    assert len(local.store.read(0, bytes_max=1 << 20)) == BEHIND + 5


@pytest.mark.longer
@pytest.mark.logs_exception("UnknownFormat")
@one_behind
async def test_r10_a_checkpoint_that_this_code_can_not_read_stops_one_replica(cluster, group_id):
    for node_id in (1, 2):
        change_checkpoint_version(cluster.nodes[node_id], group_id)
    cluster.nodes[3].start()
    await cluster.until(lambda: caught_up_or_stopped(cluster, group_id), "the end of a catch-up")
    assert isinstance(replica_of(cluster.nodes[3], group_id).group.failure, ValueError)
    await Writer(cluster, group_id, 3).write(5)


def caught_up_or_stopped(cluster: SimCluster, group_id: int) -> bool:
    broker = cluster.nodes[3].broker
    local = broker.replicas.get(group_id) if broker is not None else None
    return caught_up(cluster, group_id) or (local is not None and local.group.failure is not None)


@pytest.mark.longer
@one_behind
async def test_r10_catch_ups_served_at_a_time_are_bounded(cluster, group_id):
    """The one that finds no place is told BUSY and tries again (rule R19)."""
    group, server = catch_up_server(cluster, group_id, served_max=1)
    request = request_to(group)
    first = server.serve(group, request)
    await anext(first)
    with pytest.raises(PeerError, match="BUSY"):
        await anext(server.serve(group, request))
    async for _ in first:
        pass
    await anext(server.serve(group, request))
