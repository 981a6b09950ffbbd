"""Checks that a parked instance misses no change of the catalog, and leaves nothing behind."""

import asyncio

from cluster.api import ControllerUnavailable
from node.store.metadata.shared import apply
from node.store.metadata.topics.commands import DeleteTopic
from node.store.replica.shared_entries import encode_changes
from node.store.shared import reconciler
from node.v1.shared_pb2 import InstanceChanges
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import (
    restart_all,
    shared_replicas,
    stored_pages,
    until_parked,
)

_DAY_MS = 86_400_000


@with_redis
async def test_a_leader_parks_nothing_until_its_catalog_is_current(cluster, *, monkeypatch):
    """It might miss a change whose notice its predecessor has handled and forgotten."""

    async def unavailable(**_):
        await asyncio.sleep(0.1)
        raise ControllerUnavailable("cut off")

    for entry_id in (1, 2):  # The second one wakes it.
        await cluster.connect().call("XADD", "key", entry_id, "f", "v")
    with monkeypatch.context() as patch:
        for broker in cluster.brokers():
            patch.setattr(broker.cluster.controller, "refresh", unavailable)
        (old,) = (one.group for one in shared_replicas(cluster) if one.group.is_leader)
        old.transfer_leadership(next(n for n in old.configuration.voters if n != old.replica_id))
        await asyncio.sleep(4)
        assert all(one.store.awake for one in shared_replicas(cluster))
    await until_parked(cluster)


@with_redis(nodes=1)
async def test_a_deleted_instance_is_not_parked_afterwards(cluster):
    client, (broker,) = cluster.connect(), cluster.brokers()
    await client.call("XADD", "key", 1, "f", "v")
    number = broker.catalog.topic_by_name("default/key").number
    (local,) = shared_replicas(cluster)
    await client.call("DEL", "key")
    await cluster.until(lambda: not local.store.cache.exists(number), "the deletion")
    late = InstanceChanges(parked=[number], due_at_ms=[cluster.clock.wall_ms() + _DAY_MS])
    await local.group.propose(encode_changes(late))
    assert await stored_pages(broker, local.group) == [b"g"]


def test_a_notice_is_forgotten_only_after_its_instance_is_deleted(monkeypatch):
    """A new leader finds deleted instances among the awake ones, and those may fill an entry."""
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)
    monkeypatch.setattr(reconciler, "_CHANGES_PER_ENTRY", 2)

    async def scenario(cluster):
        client, parked, awake = cluster.connect(), "abcdef", "uvwxyz"
        for key in parked + awake:
            await client.call("XADD", key, "*", "f", "v")
        await until_parked(cluster)
        await asyncio.sleep(1)
        with monkeypatch.context() as patch:
            patch.setattr(reconciler, "_PAUSE_S", 1_000)
            for key in awake:
                await client.call("XADD", key, "*", "f", "v")
            await asyncio.sleep(2)
            (broker,) = cluster.brokers()
            first = broker.catalog.shared.counters.next_notices[0]
            for key in parked + awake:
                topic_id = broker.catalog.topic_by_name(f"default/{key}").topic_id
                await broker.controller.propose(DeleteTopic(topic_id=topic_id))
            await cluster.nodes[1].crash()
        cluster.nodes[1].start()
        catalog = cluster.brokers()[0].catalog
        await cluster.until(lambda: catalog.shared.counters.first_notices[0] >= first + 4, "work")
        await restart_all(cluster)
        await asyncio.sleep(5)
        (local,) = shared_replicas(cluster)
        assert await stored_pages(cluster.brokers()[0], local.group) == [b"g"]

    with_redis.run(scenario, nodes=1)
