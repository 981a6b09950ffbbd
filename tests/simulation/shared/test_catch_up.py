"""Checks that a follower fetches only what it has missed, and frees what others have trimmed."""

import asyncio
from itertools import count
from random import Random

import pytest

from cluster.snapshot import CatchUpServer
from node.cli.nodes import recovery
from node.cli.nodes.cluster import warnings_of
from node.cli.nodes.disk_space import space_warnings
from node.store.metadata.shared import apply
from node.store.replica import differences, instance
from node.store.replica.shared_entries import CHANGES
from node.v1.shared_pb2 import InstanceChanges
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared
from tests.simulation.protocol_servers import ProtocolCluster
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.admin import alter
from tests.simulation.shared.copies import parked_queues
from tests.simulation.shared.harness import lead_on, shared_replicas, until_parked
from tests.simulation.whole.environment import WholeNode
from tests.simulation.whole.shared_groups import page_violations

pytestmark = pytest.mark.longer
exhaustive = pytest.mark.exhaustive
NO_TAIL = {"tail_bytes_max": 0, "trimmed_bytes_max": 0, "catch_up_chunk_bytes": 8_000}


@pytest.fixture(autouse=True)
def one_group(small_limits, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)


class Streams:
    """Collects what catch-ups send, and can stall them just before their end."""

    def __init__(self):
        self.data = b""
        self.stalls = False

    async def serve(self, serve, server, group, request, **options):
        async for chunk in serve(server, group, request, **options):
            self.data += b"".join(entry.data for entry in chunk.entries)
            self.data += b"".join(data for _, data in chunk.segments)
            while chunk.done and self.stalls and group.machine.differences:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            yield chunk


@pytest.fixture
def streams(monkeypatch):
    streams, serve = Streams(), CatchUpServer.serve
    monkeypatch.setattr(CatchUpServer, "serve", lambda *a, **k: streams.serve(serve, *a, **k))
    return streams


async def fill(queue, word):
    """Publishes two bodies that an instance copies, and two that stay in its group's log."""
    bodies = [b"<%s>%d" % (word, n) + b"." * size for n, size in enumerate([3_000, 9_000] * 2)]
    for body in bodies:
        assert await queue.publish(body) == [True]
    return bodies


def stored(node, word):
    return sum(b"<%s>" % word in value for _, value in node.engine.scan(b"", b"\xff"))


async def purge(queue):
    await queue.api.queues.purge_queue(pb.PurgeQueueRequest(name=queue.name), ANYONE)


async def stop_follower(cluster):
    await asyncio.sleep(0.5)
    await cluster.nodes[3].stop()
    return cluster.nodes[3]


def is_level(cluster):
    replicas = shared_replicas(cluster)
    indexes = {one.group.applied_index for one in replicas}
    return len(replicas) == len(cluster.brokers()) and len(indexes) == 1


async def check_follower(cluster, expected):
    """Compares the replicas, and then consumes from node 3."""
    await cluster.until(lambda: is_level(cluster), "a catch-up")
    for _ in range(30):  # The comparison takes checkpoints, after which entries are collected.
        if not (violations := await page_violations(cluster, {})):
            break
        await asyncio.sleep(1)
    assert not violations
    await lead_on(cluster, shared_replicas(cluster)[0].group_id, 3)
    for queue, bodies in expected.items():
        assert await queue.values() == bodies


async def miss_changes(cluster):
    """Stops node 3, changes queues in every way, and returns their ready messages."""
    idle, grown, purged, deleted, holed = (await parked_queues(cluster, *[{}] * 5)).queues
    expected = {queue: await fill(queue, b"kept") for queue in (idle, grown)}
    await holed.publish(b"first", delay_ms=3_000_000)
    for queue in (purged, deleted, holed):
        await fill(queue, b"gone")
    await holed.publish(b"last")
    await stop_follower(cluster)
    created = Declared(cluster, "created")
    queues = api_of(cluster).queues
    await queues.declare_queue(pb.DeclareQueueRequest(name=created.name, shared=True), ANYONE)
    await queues.delete_queue(pb.DeleteQueueRequest(name=deleted.name), ANYONE)
    await purge(purged)
    await holed.drain()
    for queue in (grown, purged, created):
        expected[queue] = expected.get(queue, []) + await fill(queue, b"new")
    await cluster.until(lambda: not stored(cluster.nodes[1], b"gone"), "trims")
    await asyncio.sleep(3)
    return expected


@pytest.mark.exhaustive
@with_api(host=NO_TAIL)
async def test_only_the_difference_is_sent_and_written(cluster, *, streams):
    expected = await miss_changes(cluster)
    node = cluster.nodes[3]
    node.engine.written_bytes = 0
    node.start()
    await cluster.until(lambda: is_level(cluster), "a catch-up")
    assert (streams.data.count(b"<new>"), streams.data.count(b"<kept>")) == (12, 0)
    assert node.engine.written_bytes < 1.5 * 12 * 6_000
    await cluster.until(lambda: not stored(node, b"gone"), "trims")
    await check_follower(cluster, expected)
    await node.stop()
    assert await node.salvage() == []


@pytest.mark.exhaustive
@with_api(host=NO_TAIL)
async def test_a_difference_replaces_state_in_separate_pages(cluster, *, streams, monkeypatch):
    monkeypatch.setattr(instance, "_INLINE_BYTES_MAX", 0)
    expected = await miss_changes(cluster)
    cluster.nodes[3].start()
    await check_follower(cluster, expected)
    assert (streams.data.count(b"<new>"), streams.data.count(b"<kept>")) == (12, 0)


@pytest.mark.exhaustive
@with_api(host=NO_TAIL)
async def test_a_complete_copy_takes_its_place(cluster, *, streams, monkeypatch):
    monkeypatch.setattr(differences, "LAST_BATCH_BYTES_MAX", 1_000)
    expected = await miss_changes(cluster)
    cluster.nodes[3].start()
    await check_follower(cluster, expected)
    assert streams.data.count(b"<kept>") == 8


@pytest.mark.exhaustive
@with_api(host=NO_TAIL)
async def test_scattered_trims_need_no_complete_copy(cluster, *, streams, monkeypatch):
    monkeypatch.setattr(differences, "LAST_BATCH_BYTES_MAX", 16_000)
    (queue,) = (await parked_queues(cluster, {})).queues
    for _ in range(5):
        await queue.publish(b"<kept>", delay_ms=3_000_000)
        for _ in range(15):
            await queue.publish(b"<gone>" + bytes(3_000))
    await queue.publish(b"last")
    node = await stop_follower(cluster)
    await queue.drain()
    await cluster.until(lambda: not stored(cluster.nodes[1], b"gone"), "trims")
    await asyncio.sleep(3)
    node.start()
    await check_follower(cluster, {queue: []})
    assert streams.data
    assert b"<kept>" not in streams.data
    assert not stored(node, b"gone")


@pytest.mark.parametrize("rounds", [0, 2])
@exhaustive
@with_api(host=NO_TAIL)
async def test_an_instance_that_has_begun_again_keeps_no_former_batch(cluster, *, rounds):
    copies = await parked_queues(cluster, {})
    (queue,) = copies.queues
    await fill(queue, b"gone")
    node = await stop_follower(cluster)
    await until_parked(cluster)
    deletion = InstanceChanges(deleted=copies.numbers)  # which the catalog does not know of
    await copies.leader.group.propose(bytes([CHANGES]) + deletion.SerializeToString())
    queue.via = 2  # Node 1 would continue its producer's sequence.
    await queue.info()
    bodies = [body for _ in range(rounds) for body in await fill(queue, b"new")]
    await asyncio.sleep(3)
    node.start()
    await check_follower(cluster, {queue: bodies})
    assert not stored(node, b"gone")


class Encrypted(ProtocolCluster):
    node_type = WholeNode
    first_encrypted_run = 1
    small_disks = None
    violations = ()  # A key with a user's text fails on this.


@exhaustive
@with_api(kind=Encrypted, host=NO_TAIL)
async def test_encrypted_nodes_exchange_differences(cluster, *, streams):
    expected = await miss_changes(cluster)
    cluster.nodes[3].start()
    await check_follower(cluster, expected)
    assert (streams.data.count(b"<new>"), streams.data.count(b"<kept>")) == (12, 0)


async def crash_after(node, writes):
    """Runs a node until it has written so many batches, of which it keeps all."""
    engine, is_reached = node.engine, asyncio.Event()
    write, last = engine._write, engine.commit_number + writes

    def counted(batch):
        write(batch)
        if engine.commit_number == last:
            engine.hangs_s = 60
            is_reached.set()

    engine._write = counted
    node.start()
    await is_reached.wait()
    engine._take_back(last)
    engine.durable_number = last
    await node.crash()


@pytest.mark.exhaustive
@pytest.mark.parametrize("step", [7, pytest.param(1, marks=exhaustive)])
@with_api(host=NO_TAIL)
async def test_a_crash_after_any_write_loses_nothing(cluster, *, step):
    expected = await miss_changes(cluster)
    node = cluster.nodes[3]
    for writes in count(1, step):
        await crash_after(node, writes)
        assert stored(node, b"kept") >= 8
        if stored(node, b"gone") < 12:  # The checkpoint is installed.
            break
    assert writes > 10
    await cluster.nodes[2].crash()  # The group now needs the vote of node 3.
    node.start()
    await check_follower(cluster, expected)


async def recover_with_node_3(cluster):
    for node_id in 1, 2:
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(3)
    async with await ClusterBackend(cluster).connect() as client:
        plan = await recovery.plan_recovery(client, await client.admin.get_cluster(), [1, 2])
        await recovery.carry_out(client, plan)


@with_api(host=NO_TAIL)
async def test_a_forced_recovery_ignores_an_unfinished_difference(cluster, *, streams):
    (queue,) = (await parked_queues(cluster, {})).queues
    bodies = await fill(queue, b"kept")
    node = await stop_follower(cluster)
    await purge(queue)
    await fill(queue, b"lost")
    await asyncio.sleep(5)
    streams.stalls = True
    node.start()
    await cluster.until(lambda: stored(node, b"lost") == 4, "fetched batches")
    await recover_with_node_3(cluster)
    queue.via = 3
    assert await queue.publish(b"a", b"b", b"c") == [True] * 3
    assert await queue.values() == [*bodies, b"a", b"b", b"c"]
    assert not stored(node, b"lost")


@with_api(host=NO_TAIL)
async def test_loading_an_instance_after_a_recovery_keeps_fetched_batches(cluster, *, streams):
    copies = await parked_queues(cluster, {})
    (queue,) = copies.queues
    bodies = await fill(queue, b"kept")
    node = await stop_follower(cluster)
    bodies += await fill(queue, b"new")
    await asyncio.sleep(3)
    streams.stalls = True
    node.start()
    await cluster.until(lambda: stored(node, b"new") == 4, "fetched batches")
    store = node.broker.replicas.get(copies.host_id).store
    store._recoveries += 1
    store._read(copies.numbers[0])
    streams.stalls = False
    await check_follower(cluster, {queue: bodies})


@with_redis(host=NO_TAIL)
async def test_the_follower_sweeps_what_the_sender_has_compacted(cluster):
    client = cluster.connect()
    values = [b"<%s>" % word + b"." * 9_000 for word in (b"kept", b"gone", b"kept")]
    await client.multi(*(["XADD", "s", n, "f", value] for n, value in enumerate(values, 1)))
    node = await stop_follower(cluster)
    await client.call("XDEL", "s", 2)
    await cluster.until(lambda: not stored(cluster.nodes[1], b"gone"), "a sweep")
    await client.call("XADD", "s", 4, "f", "v")
    await asyncio.sleep(3)
    node.start()
    await cluster.until(lambda: not stored(node, b"gone"), "a sweep")
    await check_follower(cluster, {})
    assert [fields[1] for _, fields in await client.call("XRANGE", "s", 1, 3)] == values[::2]


async def space_health(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        seen = await client.admin.get_cluster()
        return "\n".join(warnings_of(seen) + await space_warnings(client, seen))


@pytest.mark.exhaustive
@with_api(host=NO_TAIL)
async def test_a_full_follower_frees_what_it_has_staged_and_what_is_trimmed(cluster, *, streams):
    expected = await miss_changes(cluster)
    node = cluster.nodes[3]
    streams.stalls = True
    node.start()
    await cluster.until(lambda: stored(node, b"new") == 12, "fetched batches")
    await node.stop()
    streams.stalls = False
    node.engine.room_bytes = 0
    node.start()
    await cluster.until(lambda: not stored(node, b"gone") + stored(node, b"new"), "free space")
    assert stored(node, b"kept") == 8
    assert "on node 3 waits for disk space" in await space_health(cluster)
    node.engine.room_bytes = 1 << 40
    await check_follower(cluster, expected)


@pytest.mark.exhaustive
@with_api(host=NO_TAIL | {"room_bytes_min": 1_000_000})
async def test_a_catch_up_waits_until_the_difference_fits(cluster, *, streams, caplog):
    expected = await miss_changes(cluster)
    node, missed_bytes = cluster.nodes[3], 12 * 6_000
    node.engine.room_bytes = 1_000_000 + missed_bytes * 3 // 4
    node.start()
    await cluster.until(lambda: not stored(node, b"gone"), "free space")
    assert "catch-up waits: it needs 1 MiB" in caplog.text
    assert b"<new>" not in streams.data
    assert "catch-up of 1 partition on node 3 waits for disk space" in await space_health(cluster)
    node.engine.room_bytes = 1_000_000 + missed_bytes * 3 // 2
    await check_follower(cluster, expected)
    assert not await space_health(cluster)
    assert not node.broker.cluster.space.incoming_bytes()


@pytest.mark.parametrize("is_dedicated", [False, True])
@with_api(host={"trimmed_bytes_max": 0})
async def test_a_follower_that_refuses_appends_frees_a_purged_queue(cluster, *, is_dedicated):
    copies = await parked_queues(cluster, {})
    (queue,), node = copies.queues, cluster.nodes[3]
    if is_dedicated:
        await alter(cluster, "default/q0", placement=PLACEMENT_DEDICATED)
    group_id = queue.group_id if is_dedicated else copies.host_id
    node.broker.cluster.set_avoids_leadership(True)
    await lead_on(cluster, group_id, 1)
    await fill(queue, b"gone")
    await asyncio.sleep(0.5)
    node.engine.room_bytes = 0
    await purge(queue)
    bodies = await fill(queue, b"new")
    await cluster.until(lambda: not stored(node, b"gone"), "free space")
    node.engine.room_bytes = 1 << 40
    node.broker.cluster.set_avoids_leadership(False)
    await cluster.until(lambda: stored(node, b"new") >= 4, "the missed records")
    await lead_on(cluster, group_id, 3)
    assert await queue.values() == bodies


@exhaustive
@pytest.mark.parametrize("seed", range(6))
@with_api(host=NO_TAIL | {"checkpoint_entries_max": 8})
async def test_replicas_agree_after_random_outages(cluster, *, seed):
    random = Random(seed)
    expected = {queue: [] for queue in (await parked_queues(cluster, *[{}] * 4)).queues}

    async def change_queues():
        for queue in random.choices(list(expected), k=4):
            action = random.choice(["fill", "fill", "take", "delay", "purge"])
            if action == "fill":
                expected[queue] += await fill(queue, b"%d" % random.getrandbits(32))
            elif action == "take" and (delivered := await queue.get(3)):
                await queue.settle(delivered, ack={})
                for one in delivered:
                    assert one.record.value == expected[queue].pop(0)
            elif action == "delay":
                await queue.publish(b"late", delay_ms=3_000_000)
            elif action == "purge":
                await purge(queue)
                expected[queue] = []
        await asyncio.sleep(random.choice([0, 3]))

    for _ in range(10):
        node = cluster.nodes[random.choice([2, 3])]
        await node.crash()
        await change_queues()
        node.start()
        await asyncio.sleep(random.uniform(0, 0.2))
        await node.crash()
        node.engine.room_bytes = random.choice([0, 1 << 40])
        node.start()
        await change_queues()
        node.engine.room_bytes = 1 << 40
        await cluster.until(lambda: is_level(cluster), "a catch-up")
    await check_follower(cluster, expected)


@exhaustive
@with_api(host=NO_TAIL)
async def test_after_a_forced_recovery_a_missed_purge_can_be_repeated(cluster):
    (queue,) = (await parked_queues(cluster, {})).queues
    await fill(queue, b"gone")
    node = await stop_follower(cluster)
    await purge(queue)
    node.engine.room_bytes = 0
    node.start()
    await cluster.until(lambda: not stored(node, b"gone"), "free space")
    await recover_with_node_3(cluster)
    node.engine.room_bytes = 1 << 40
    queue.via = 3
    await purge(queue)
    bodies = await fill(queue, b"new")
    assert await queue.values() == bodies
