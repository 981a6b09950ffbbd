"""Checks that a parked instance misses no change of the catalog, and leaves nothing behind."""

import asyncio

from cluster.api import ControllerUnavailable
from node.store.replica.shared_store import encode_changes
from node.v1.shared_pb2 import InstanceChanges
from tests.simulation.redis.harness import simulate
from tests.simulation.shared.harness import (
    shared_replicas,
    stored_pages,
    until_parked,
)

_DAY_MS = 86_400_000


def test_a_leader_parks_nothing_until_its_catalog_is_current(monkeypatch):
    """It might miss a change whose notice its predecessor has handled and forgotten."""

    async def unavailable(**_):
        await asyncio.sleep(0.1)
        raise ControllerUnavailable("cut off")

    async def scenario(cluster):
        await cluster.connect().call("XADD", "key", 1, "f", "v")
        with monkeypatch.context() as patch:
            for broker in cluster.brokers():
                patch.setattr(broker.cluster.controller, "refresh", unavailable)
            (old,) = (one.group for one in shared_replicas(cluster) if one.group.is_leader)
            old.transfer_leadership(
                next(n for n in old.configuration.voters if n != old.replica_id)
            )
            await asyncio.sleep(4)
            assert all(one.store.awake for one in shared_replicas(cluster))
        await until_parked(cluster)

    simulate(scenario)


def test_a_deleted_instance_is_not_parked_afterwards():
    async def scenario(cluster):
        client, (broker,) = cluster.connect(), cluster.brokers()
        await client.call("XADD", "key", 1, "f", "v")
        number = broker.catalog.topic_by_name("default/key").number
        (local,) = shared_replicas(cluster)
        await client.call("DEL", "key")
        await until_parked(cluster)
        late = InstanceChanges(parked=[number], due_at_ms=[cluster.clock.wall_ms() + _DAY_MS])
        await local.group.propose(encode_changes(late))
        assert await stored_pages(broker, local.group) == [b"g"]

    simulate(scenario, nodes=1)
