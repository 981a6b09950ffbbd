"""Checks that a move begins only if it has the disk space to finish."""

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from node.store.metadata.shared import apply
from node.store.shared.move_space import claim_move_space
from node.store.shared.moves import Moves
from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED
from tests.simulation.api.adapters import with_api
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.policies.harness import set_policy
from tests.simulation.shared.admin import alter, topic_of
from tests.simulation.shared.copies import parked_queues
from tests.simulation.whole import small_disks
from tests.simulation.whole.environment import WholeCluster

pytestmark = pytest.mark.longer
MIB = 1 << 20
HOST = {"room_bytes_min": MIB}  # A move must leave twice as much.
BODIES = [bytes([number]) * (MIB // 2) for number in range(5)]


async def backlog(cluster, count=1):
    queues = (await parked_queues(cluster, *[{}] * count)).queues
    for body in BODIES:
        await queues[0].publish(body)
    return queues[0]


def leave_room(cluster, mib, *node_ids):
    for node_id in node_ids:
        cluster.nodes[node_id].engine.room_bytes = mib * MIB


def claimed(cluster):
    return sum(broker.cluster.space.incoming_bytes() for broker in cluster.brokers())


async def move(cluster):
    await alter(cluster, "default/q0", placement=PLACEMENT_DEDICATED)


@with_api(host=HOST)
async def test_a_move_needs_space_on_a_majority(cluster):
    queue = await backlog(cluster)
    leave_room(cluster, 3, 2, 3)
    with pytest.raises(RequestRefused, match=r"on node 3 it needs 3 MiB .* lacks 2 MiB"):
        await move(cluster)
    assert topic_of(cluster, "default/q0").is_shared
    assert not claimed(cluster)

    leave_room(cluster, 5, 2)
    await move(cluster)
    leave_room(cluster, 5, 3)

    def offsets():
        return [local.store.machine.next_offset for local in cluster.replicas(queue.group_id)]

    await cluster.until(lambda: offsets() == [len(BODIES)] * 3, "three replicas")
    assert await queue.values() == BODIES
    assert not claimed(cluster)


@with_api(nodes=1, host=HOST)
async def test_a_repeated_claim_counts_once_and_expires(cluster):
    queue = await backlog(cluster)
    (broker,) = cluster.brokers()
    host = broker.catalog.host_group(queue.group_id)
    for _ in range(2):
        await claim_move_space(broker.cluster, topic_of(cluster, "default/q0"), host)
    assert 2 * MIB < claimed(cluster) < 3 * MIB
    await cluster.until(lambda: not claimed(cluster), "the expiry", within_s=60)


@with_api(nodes=1, host=HOST)
async def test_a_move_that_has_begun_finishes_although_the_node_rejects_records(cluster):
    queue = await backlog(cluster)
    (broker,) = cluster.brokers()

    def fill_disk(_changes):
        leave_room(cluster, 4, 1)
        broker.cluster.set_disk_full(True)

    broker.cluster.on_change(fill_disk)
    await move(cluster)
    assert await queue.values() == BODIES


@with_api(nodes=4, host=HOST)
async def test_a_policy_moves_what_fits_and_the_rest_later(cluster, *, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)
    queue = await backlog(cluster, 2)
    leave_room(cluster, 3, *cluster.nodes)
    await set_policy(cluster, "^q", replication_factor=4)
    await cluster.until(lambda: not topic_of(cluster, "default/q1").is_shared, "the small move")
    assert topic_of(cluster, "default/q0").is_shared
    leave_room(cluster, 10, *cluster.nodes)
    await cluster.until(
        lambda: not topic_of(cluster, "default/q0").is_shared, "a move", within_s=60
    )
    assert await queue.values() == BODIES


@pytest.mark.exhaustive
@with_api(kind=WholeCluster, nodes=1, prepare=small_disks.install)
async def test_a_move_gets_freed_space_before_publishers_after_a_restart(cluster, *, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)
    moved, other, small = (await parked_queues(cluster, {}, {}, {})).queues
    for queue in [moved] * 90 + [other] * 30:
        await queue.publish(BODIES[0])
    with monkeypatch.context() as patch:
        patch.setattr(Moves, "_source", lambda *_: None)
        with pytest.raises(RequestRefused, match="is moving"):
            await move(cluster)
        await cluster.nodes[1].crash()
    (disk,) = cluster.small_disks.values()
    disk.leave_free(small_disks.FREE_BYTES_MIN + 5 * MIB)
    cluster.nodes[1].start()
    await asyncio.sleep(5)
    assert await other.publish(b"more") == ["DISK_FULL"]
    assert await small.publish(b"job") == [True]
    await other.drain()
    await cluster.until(lambda: not topic_of(cluster, "default/q0").founders, "the move")
    assert len(await moved.values()) == 90
    assert not claimed(cluster)


@pytest.mark.parametrize("is_promoted", [False, True])
@two_sites(nodes=1)
async def test_a_standby_without_space_keeps_its_copy_shared(source, standby, *, is_promoted):
    await backlog(source.cluster)
    await standby.mirror()
    await standby.caught_up()
    leave_room(standby.cluster, 257, 1)
    await move(source.cluster)
    await source.client.routing.declare_queue("later")
    await asyncio.sleep(20)
    assert "it needs 3 MiB" in str((await standby.status()).problems)
    assert standby.catalog.topic_by_name("default/later")
    if is_promoted:
        await standby.promote(force=True)
        assert await standby.drain("q0") == BODIES
        return
    await source.client.send("q0", b"after the move")
    leave_room(standby.cluster, 600, 1)
    await standby.alter(paused=False)
    await standby.until(lambda status: not status.problems)
    await standby.promote()
    assert await standby.drain("q0") == [*BODIES, b"after the move"]
