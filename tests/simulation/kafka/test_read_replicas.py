"""Tests where consumers that name their zone are sent, and what followers return to them."""

import asyncio

import pytest

from node.log.read.fetch import CONFIRMED_S, LAG_S
from node.protocols.kafka.read_replicas import RETURNED_S
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.kafka.admin import reassign
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.offsets import now
from tests.simulation.kafka.records import TOPIC, batch_of, fetch, placed, produce, values_in
from tests.simulation.kafka.test_tiered_configs import MS, ON, TIERED, offset_of
from tests.simulation.kafka.transactions import SimulatedProducer, succeed

REFUSED = "NOT_LEADER_OR_FOLLOWER"


async def zoned(client, zone, offset, **fields):
    """Returns the preferred read replica, and the values or the error."""
    (found,) = await fetch(client, offset, rack_id=f"zone-{zone}", **fields)
    return found.preferred_read_replica, values_in(found)


@pytest.mark.parametrize("placement", [pb.PLACEMENT_DEDICATED, pb.PLACEMENT_SHARED])
@with_kafka(has_zones=True)
async def test_a_follower_in_the_zone_serves_new_records_at_once(cluster, *, placement):
    request = pb.CreateTopicRequest(name=TOPIC, config={"placement": placement})
    await api_of(cluster).admin.create_topic(request, ANYONE)
    await produce(cluster.connect(), batch_of(b"a"))
    topology = cluster.nodes[1].services.api.admin.topology
    (place,) = topology.partition_replicas(
        cluster.brokers()[0].catalog.topic_by_name(f"default/{TOPIC}")
    )
    leader, (near, far) = place.leader, set(place.replicas) - {place.leader}
    writer, began = cluster.connect(leader), now()
    assert await zoned(cluster.connect(leader), near, 1, max_wait_ms=9_000) == (near, {})
    assert now() - began < 0.1
    assert await zoned(cluster.connect(far), near, 0) == (leader, {})
    for zone in (leader, "unknown"):
        assert await zoned(cluster.connect(leader), zone, 0) == (-1, {0: b"a"})
    assert await zoned(writer, near, 2) == (-1, "OFFSET_OUT_OF_RANGE")
    waiting = asyncio.create_task(zoned(cluster.connect(near), near, 1, max_wait_ms=9_000))
    await asyncio.sleep(1)
    await produce(writer, batch_of(b"b"))
    assert await asyncio.wait_for(waiting, 0.1) == (-1, {1: b"b"})


@pytest.mark.longer
@pytest.mark.parametrize("is_cut_off", [True, False])
@with_kafka(has_zones=True)
async def test_a_consumer_returns_to_the_leader_until_its_follower_has_recovered(
    cluster, *, is_cut_off
):
    await cluster.connect().create_topic(TOPIC)
    leader, (near, far), _ = await placed(cluster)
    at_leader, at_follower = cluster.connect(leader), cluster.connect(near)
    await produce(at_leader, batch_of(b"a"))
    assert await zoned(at_leader, near, 0) == (near, {})
    assert await zoned(at_follower, near, 0) == (-1, {0: b"a"})
    group_id = cluster.nodes[near].broker.catalog.topic_by_name(f"default/{TOPIC}").group_ids[0]
    if is_cut_off:
        cluster.network.isolate(near, cluster.nodes)
    else:  # The node answers calls, but its log stands still.
        core = cluster.nodes[near].broker.replicas.get(group_id).group.core
        core.step, step = lambda *_: None, core.step
    await produce(at_leader, batch_of(b"b"))
    began = now()
    while (answer := await zoned(at_follower, near, 1)) == (-1, {}):
        assert now() - began < CONFIRMED_S + LAG_S + 1
    assert answer in ((leader, REFUSED), (far, REFUSED))
    assert (await zoned(at_follower, near, 2, max_wait_ms=0))[1] == REFUSED
    await asyncio.sleep(RETURNED_S)
    assert await zoned(at_leader, near, 1) == (-1, {1: b"b"})
    cluster.network.heal()
    if not is_cut_off:
        core.step = step
    await asyncio.sleep(5)
    assert await zoned(at_leader, near, 1) == (near, {})
    assert await zoned(at_follower, near, 1) == (-1, {1: b"b"})


@pytest.mark.exhaustive
@with_kafka(nodes=4, has_zones=True)
async def test_a_consumer_leaves_a_follower_that_it_cannot_use(cluster):
    await cluster.connect().create_topic(TOPIC)
    leader, (near, far), (spare,) = await placed(cluster)
    at_leader = cluster.connect(leader)
    await produce(at_leader, batch_of(b"a"))
    assert await zoned(at_leader, spare, 0) == (-1, {0: b"a"})
    await asyncio.sleep(2)
    assert await zoned(at_leader, near, 0) == (near, {})
    assert await zoned(at_leader, near, 0) == (-1, {0: b"a"})  # It has come back.
    cluster.nodes[far].kafka.start_draining()
    assert await zoned(cluster.connect(far), far, 0) == (leader, {})
    assert await reassign(at_leader, {0: [leader, far, spare]}) == [0]
    await asyncio.sleep(RETURNED_S)
    leader, _, others = await placed(cluster)
    assert others == [near]
    assert await zoned(cluster.connect(near), near, 0) == (leader, {})


@pytest.mark.longer
@with_kafka(nodes=2, workers=2, has_zones=True)
async def test_a_consumer_is_sent_to_the_worker_that_has_the_replica(cluster):
    await (client := cluster.connect()).create_topic(TOPIC, 2)
    for number in range(2):
        assert await produce(client, batch_of(b"a"), partition=number) == 0
    await asyncio.sleep(2)
    topic = cluster.brokers()[0].catalog.topic_by_name(f"default/{TOPIC}")
    used = set()
    for number, group_id in enumerate(topic.group_ids):
        holders = {n: node.broker.replicas.get(group_id) for n, node in cluster.nodes.items()}
        (leader,) = (n for n, one in holders.items() if one and one.group.is_leader)
        for zone, machine in cluster.machines.items():
            (near,) = (one.node_id for one in machine.workers if holders[one.node_id])
            found = await fetch(cluster.connect(leader), 0, 0, rack_id=f"zone-{zone}")
            assert found[number].preferred_read_replica == (-1 if near == leader else near)
            found = (await fetch(cluster.connect(near), 0, 0, rack_id=f"zone-{zone}"))[number]
            assert (found.preferred_read_replica, values_in(found)) == (-1, {0: b"a"})
            used.add(near)
    assert used - set(cluster.machines), "only first workers have replicas"


@pytest.mark.longer
@with_kafka(has_zones=True, remote_store=True)
async def test_a_follower_serves_offloaded_records(cluster):
    await (client := cluster.connect()).create_topic(TOPIC, 1, {**ON, MS: "1000"})
    for value in (b"a", b"b"):
        await produce(client, batch_of(value))
    async with asyncio.timeout(120):
        while await offset_of(client, TIERED) < 0:  # noqa: ASYNC110
            await asyncio.sleep(1)
    leader, (near, _), _ = await placed(cluster)
    assert await zoned(cluster.connect(leader), near, 0) == (near, {})
    assert await zoned(cluster.connect(near), near, 0) == (-1, {0: b"a", 1: b"b"})


@pytest.mark.longer
@with_kafka(has_zones=True)
async def test_a_follower_hides_open_and_aborted_transactions(cluster):
    await cluster.connect().create_topic(TOPIC)
    _, (near, _), _ = await placed(cluster)
    client, producer = cluster.connect(near), SimulatedProducer(cluster.connect())
    await succeed(producer.init())
    await succeed(producer.produce(b"aborted"))
    assert await zoned(client, near, 0, isolation_level=1, max_wait_ms=9_000) == (-1, {})
    assert await zoned(client, near, 0) == (-1, {0: b"aborted"})
    await succeed(producer.end(commit=False))
    await succeed(producer.produce(b"kept"))
    await succeed(producer.end(commit=True))
    await asyncio.sleep(1)
    assert await zoned(client, near, 0, isolation_level=1) == (-1, {1: b"kept"})
