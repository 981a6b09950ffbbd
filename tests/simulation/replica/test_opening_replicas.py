"""A node opens hundreds of replicas without standing still: one in a turn of its event loop."""

from __future__ import annotations

import asyncio

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup
from tests.simulation.cluster import SimNode
from tests.simulation.harness import simulated

PARTITIONS = 60


@pytest.mark.longer
@simulated
async def test_a_node_opens_one_replica_at_a_time(cluster):
    node = cluster.nodes[1]
    creating = asyncio.ensure_future(cluster.create_topic("default/t", partitions=PARTITIONS))
    assert await most_at_once(node) == 1
    await creating
    await node.crash()
    node.start()
    assert await most_at_once(node) == 1


@pytest.mark.longer
@simulated
async def test_a_node_that_starts_opens_the_newest_partitions_first(cluster):
    """Who creates a topic right then waits for its leaders, and not for thousands of others."""
    await cluster.create_topic("default/old", partitions=PARTITIONS)
    await cluster.create_topic("default/new", partitions=1)
    await cluster.create_topic("default/last", partitions=1)  # tells that `new` is committed
    node = cluster.nodes[1]
    await node.crash()
    node.start()
    broker = node.broker
    assert broker is not None
    await cluster.until(lambda: len(broker.replicas.all()) == PARTITIONS + 2, "all replicas")
    topic = broker.catalog.topic_by_name("default/new")
    assert topic is not None
    assert broker.replicas.all()[0].topic >= topic.number


@pytest.mark.longer
@simulated
async def test_a_change_of_the_catalog_costs_what_it_changes(cluster):
    """Each was a walk over all replicas, on every node."""
    await cluster.create_topic("default/t", partitions=PARTITIONS)
    await asyncio.sleep(1.0)
    broker = cluster.brokers()[0]
    looked_at: list[int] = []
    get, group = broker.replicas.get, broker.catalog.group

    def counted(group_id: int) -> CatalogGroup | None:
        looked_at.append(group_id)
        return group(group_id)

    broker.catalog.group = counted  # type: ignore[method-assign]
    await cluster.create_topic("default/new", partitions=1)
    topic = broker.catalog.topic_by_name("default/new")
    assert topic is not None
    await cluster.until(lambda: get(topic.group_ids[0]), "its replica")
    assert set(looked_at) <= {CONTROLLER_GROUP_ID, *topic.group_ids}


async def most_at_once(node: SimNode) -> int:
    """Returns the most replicas that the node opens between two turns of the loop."""
    broker = node.broker
    assert broker is not None
    has_begun = asyncio.Event()
    add = broker.replicas.add

    def add_and_tell(local):
        add(local)
        has_begun.set()

    broker.replicas.add = add_and_tell
    await has_begun.wait()
    before = most = 0
    while before < PARTITIONS:
        now = len(broker.replicas.all())
        most, before = max(most, now - before), now
        await asyncio.sleep(0)
    return most


@pytest.mark.longer
@simulated
async def test_a_new_topic_has_leaders_as_soon_as_its_replicas_are_there(cluster):
    """Nobody waits for a poll, nor for an election timeout, whichever node has its replica last."""
    random = cluster.random
    loop = asyncio.get_running_loop()
    for number in range(20):
        await asyncio.sleep(random.uniform(0.1, 0.3))
        began = loop.time()
        await cluster.create_topic(f"default/t{number}", partitions=3)
        catalog = cluster.brokers()[0].catalog
        topic = catalog.topic_by_name(f"default/t{number}")
        assert topic is not None
        for broker in cluster.brokers():
            for group_id in topic.group_ids:
                await broker.cluster.leader_change(group_id, None)
        assert loop.time() - began < 0.05


@pytest.mark.longer
@simulated(sync_delay_s=lambda: 0.02)
async def test_while_the_disk_flushes_a_group_without_news_is_not_looked_at_again(cluster):
    """Each turn would else go through all groups that answered a heartbeat since the flush began:
    thousands of them."""
    looks = 0
    peers = cluster.brokers()[0].cluster.host.peers
    observe = peers.observe

    def counted(*arguments: int, **more: int) -> None:
        nonlocal looks
        looks += 1
        observe(*arguments, **more)  # type: ignore[arg-type]

    peers.observe = counted  # type: ignore[method-assign,assignment]
    await cluster.create_topic("default/t", partitions=PARTITIONS)
    await asyncio.sleep(0.5)
    assert looks < 20 * PARTITIONS
