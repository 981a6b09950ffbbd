"""Checks that a large batch stays in its group's log for exactly as long as a queue has it."""

import asyncio

import pytest

from node.store.metadata.shared import apply
from node.store.replica import instance_index, retained_entries
from node.store.replica.retained_entries import Reference, retained_name
from node.store.storage import keys
from node.store.storage.log_meta import unseal
from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED
from quorumq.v1.queues_pb2 import DeleteQueueRequest
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.damage import instance_keys, instance_of, node_leading
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.admin import alter
from tests.simulation.shared.copies import batch, parked_queues
from tests.simulation.shared.harness import restart_all, salvage, shared_replicas, until_parked
from tests.simulation.whole.shared_groups import page_violations

SIZE = 20_000
BODIES = A, B, C = [letter * SIZE for letter in (b"a", b"b", b"c")]
NO_TAIL = {"tail_bytes_max": 0, "trimmed_bytes_max": 0}
longer = pytest.mark.longer


@pytest.fixture(autouse=True)
def one_group(small_limits, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)
    monkeypatch.setattr(retained_entries, "_STEP_ENTRIES", 2)


def keys_with(node, body):
    return [key for key, value in node.engine.scan(b"", b"\xff") if body in value]


async def until_stored(cluster, bodies):
    """Waits until each running node has these bodies once and no others, all below the tail."""
    expected = [int(body in bodies) for body in BODIES]
    for _ in range(60):
        await asyncio.sleep(0.5)
        tails = [one.log.last_index + 1 - one.log.first_index for one in shared_replicas(cluster)]
        nodes = [node for node in cluster.nodes.values() if node.is_up]
        found = [[len(keys_with(node, body)) for body in BODIES] for node in nodes]
        if not any(tails) and found == [expected] * len(nodes):
            return
    pytest.fail(f"the nodes have {found} copies instead of {expected}, and tails of {tails}")


async def filled(cluster):
    """Returns the sender of two queues that have all bodies."""
    copies = await parked_queues(cluster, {}, {})
    for body in BODIES:
        assert await copies.send(body) == []
    return copies


def pages_of_second_body(node):
    reference = instance_keys(node, "q0", keys.REFERENCE)[1]
    index = Reference.decode(unseal(node.engine.get(reference))).entry_index
    host, _ = instance_of(node.broker, "q0")
    return {
        "head": instance_keys(node, "q0")[0],
        "row": instance_keys(node, "q0", keys.RECORD)[1],
        "reference": reference,
        "retention": host.raft.snapshots.page_key(retained_name(index)),
        "entry": keys_with(node, B)[0],
    }


@pytest.mark.longer
@pytest.mark.parametrize("point_deletes_max", [512, pytest.param(1, marks=longer)])
@with_api(nodes=1, host=NO_TAIL)
async def test_a_body_goes_with_its_last_copy(cluster, *, monkeypatch, point_deletes_max):
    monkeypatch.setattr(instance_index, "_POINT_DELETES_MAX", point_deletes_max)
    copies = await parked_queues(cluster, {}, {}, {})
    stuck, consumed, deleted = copies.queues
    await stuck.publish(A)
    del copies.numbers[0]
    await copies.send(B)
    await copies.send(C)
    await consumed.publish(b"small")
    await until_stored(cluster, BODIES)
    await until_parked(cluster)
    assert copies.leader.store.sizes.total("default") > 5 * SIZE  # A quota counts every copy.
    assert copies.leader.store.cache.disk_bytes() < SIZE / 2

    await api_of(cluster).queues.delete_queue(DeleteQueueRequest(name=deleted.name), ANYONE)
    await asyncio.sleep(10)
    assert await consumed.values() == [B, C, b"small"]
    await until_stored(cluster, [A])
    assert SIZE < copies.leader.log.log_bytes < 1.2 * SIZE
    assert await stuck.values() == [A]
    await until_stored(cluster, [])


@with_api(nodes=1, host=NO_TAIL)
async def test_a_small_part_of_an_entry_does_not_keep_the_rest(cluster):
    copies = await parked_queues(cluster, {}, {})
    await copies.ask(copies.request(batch(A), batch(B * 10)))
    assert await copies.queues[1].values() == [B * 10]
    await until_stored(cluster, [A])
    assert await copies.queues[0].values() == [A]


@longer
@with_api(nodes=1, host=NO_TAIL)
async def test_a_crash_before_the_collection_leaks_nothing(cluster, *, monkeypatch):
    copies = await filled(cluster)
    await restart_all(cluster)
    await until_stored(cluster, BODIES)
    with monkeypatch.context() as patch:
        patch.setattr(retained_entries.RetainedEntries, "has_unchecked", False)
        assert await copies.values() == [BODIES] * 2
        await asyncio.sleep(10)
        await until_stored(cluster, BODIES)
        await restart_all(cluster)
    await until_stored(cluster, [])


@longer
@with_api(host=NO_TAIL)
async def test_a_catch_up_brings_new_bodies_and_drops_consumed_ones(cluster):
    copies = await parked_queues(cluster, {}, {})
    await copies.queues[0].publish(A)
    await copies.queues[1].publish(B)
    await until_stored(cluster, [A, B])
    await cluster.nodes[3].crash()
    await asyncio.sleep(3)
    assert await copies.queues[1].values() == [B]
    await copies.send(C)
    await until_stored(cluster, [A, C])
    cluster.nodes[3].start()
    await until_stored(cluster, [A, C])
    await asyncio.sleep(5)
    assert await page_violations(cluster, {}) == []


@longer
@pytest.mark.parametrize("damaged", ["entry", "reference"])
@with_api(host=NO_TAIL)
async def test_damage_is_repaired_from_another_replica(cluster, *, damaged):
    copies = await filled(cluster)
    await until_stored(cluster, BODIES)
    node = await node_leading(cluster, "q0")
    key = pages_of_second_body(node)[damaged]
    intact = node.engine.get(key)
    node.engine.flip_bit(key, -1)
    delivered = []
    for _ in BODIES:
        delivered += await copies.queues[0].get(wait_ms=5_000)
    assert sorted(one.record.value for one in delivered) == BODIES
    assert node.engine.get(key) == intact


@longer
@with_api(nodes=1, host=NO_TAIL)
async def test_a_damaged_reference_keeps_its_body(cluster):
    node = cluster.nodes[1]
    damaged, other = (await filled(cluster)).queues
    await until_stored(cluster, BODIES)
    node.engine.flip_bit(pages_of_second_body(node)["reference"], -1)
    await api_of(cluster).queues.delete_queue(DeleteQueueRequest(name=other.name), ANYONE)
    await asyncio.sleep(10)
    await until_stored(cluster, BODIES)
    await salvage(cluster)
    assert await damaged.values() == BODIES


@longer
@pytest.mark.parametrize("lost", ["head", "row", "reference", "retention", "entry"])
@with_api(nodes=1, host=NO_TAIL)
async def test_a_salvage_loses_a_body_only_with_its_entry(cluster, *, lost):
    copies = await filled(cluster)
    await until_stored(cluster, BODIES)
    await salvage(cluster, lost=[pages_of_second_body(cluster.nodes[1])[lost]])
    await asyncio.sleep(10)
    survivors = [A, C] if lost == "entry" else BODIES
    await until_stored(cluster, survivors)
    assert await copies.values() == [survivors] * 2
    await until_stored(cluster, [])


@longer
@with_api(nodes=1, host=NO_TAIL)
async def test_a_salvage_ignores_an_unfinished_catch_up(cluster):
    copies = await filled(cluster)
    await until_stored(cluster, BODIES)
    host = copies.leader
    first = host.log.entry(host.store.retained.first_index)
    host.log.stage(cluster.nodes[1].engine.open_batch(), [first])
    await cluster.nodes[1].engine.sync()
    await salvage(cluster)
    assert await copies.values() == [BODIES] * 2


@longer
@with_api(nodes=1, host=NO_TAIL)
async def test_a_move_takes_the_bodies_along(cluster):
    copies = await filled(cluster)
    await until_stored(cluster, BODIES)
    await alter(cluster, "default/q0", placement=PLACEMENT_DEDICATED)
    await cluster.until(lambda: not copies.leader.store.cache.exists(copies.numbers[0]), "the move")
    assert await copies.queues[1].values() == BODIES
    await until_stored(cluster, BODIES)
    assert await copies.queues[0].values() == BODIES


@longer
@with_redis(nodes=1, host=NO_TAIL)
async def test_compacting_a_batch_frees_its_entry(cluster):
    client = cluster.connect()
    await client.multi(*(["XADD", "s", n, "f", body] for n, body in enumerate(BODIES, 1)))
    assert len(instance_keys(cluster.nodes[1], "s", keys.REFERENCE)) == 1
    assert await client.call("XDEL", "s", 2) == 1
    await until_stored(cluster, [A, C])
    assert await client.call("XRANGE", "s", "-", "+") == [[b"1-0", [b"f", A]], [b"3-0", [b"f", C]]]


@longer
@with_backups
async def test_a_backup_has_the_bodies(scene):
    copies = await filled(scene.cluster)
    await copies.queues[1].publish(A * 40)  # This queue is too large for a pack.
    await scene.create()
    async with scene.restored() as client:
        assert await drain(client, "q0") == BODIES
        assert await drain(client, "q1") == [*BODIES, A * 40]


@longer
@two_sites(nodes=1)
async def test_a_standby_stores_a_body_once_too(source, standby):
    copies = await parked_queues(source.cluster, {}, {}, {})
    await standby.mirror()
    await standby.caught_up()
    await until_parked(standby.cluster)
    await copies.send(A)
    await copies.ask(copies.request(batch(B), batch(C)))
    await standby.caught_up()
    assert len(keys_with(standby.cluster.nodes[1], A)) == 1
    await standby.promote()
    assert [await standby.drain(f"q{n}") for n in range(3)] == [[A, B], [A, C], [A, B]]
