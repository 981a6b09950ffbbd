"""Checks which new topics are shared, and what the calls on replicas do with them."""

import pytest

from node.store.metadata.shared import apply, model
from quorumq import errors
from quorumq.v1 import admin_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import with_api
from tests.simulation.coordinator.harness import COMMIT, COMMITTED, Client, records
from tests.simulation.shared.admin import topic_of


def is_shared(cluster, name):
    return topic_of(cluster, f"default/{name}").is_shared


@with_api(nodes=1)
async def test_requests_and_policies_choose_the_placement(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        create = client.admin.create_topic
        assert not (await create("plain")).config.placement
        assert (await create("asked", placement="shared")).config.placement == pb.PLACEMENT_SHARED
        for impossible in {"partitions": 2}, {"compaction": True}, {"replication_factor": 2}:
            with pytest.raises(errors.QuorumqError, match=r"config\.placement"):
                await create("impossible", placement="shared", **impossible)

        await client.policies.set_policy("cheap", "^cheap", placement="shared")
        await client.policies.set_policy("own", "own$", is_operator=True, placement="dedicated")
        await create("cheap")
        await create("cheap-wide", partitions=2)
        await create("cheap-declined", placement="dedicated")
        await create("cheap-own", placement="shared")
        names = "cheap", "cheap-wide", "cheap-declined", "cheap-own"
        assert [is_shared(cluster, name) for name in names] == [True, False, False, False]


@with_api(nodes=1)
async def test_a_native_queue_is_shared_only_on_request(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        assert not (await client.routing.declare_queue("plain")).queue.shared
        assert (await client.routing.declare_queue("s", placement="shared")).queue.shared
        with pytest.raises(errors.QuorumqError, match="one partition"):
            await client.routing.declare_queue("wide", placement="shared", partitions=2)
        await client.admin.alter_topic("s", placement="dedicated")
        assert not (await client.routing.get_queue("s")).shared


def test_the_limit_on_shared_topics_has_a_name(monkeypatch):
    for module in apply, model:
        monkeypatch.setattr(module, "SHARED_TOPICS_MAX", 1)

    async def scenario(cluster):
        async with await ClusterBackend(cluster).connect() as client:
            await client.admin.create_topic("first", placement="shared")
            with pytest.raises(errors.QuorumqError, match="shared_topics_max of 1"):
                await client.admin.create_topic("second", placement="shared")
            await client.admin.create_topic("second")

    with_api.run(scenario, nodes=1)


@with_api(nodes=1)
async def test_an_open_transaction_commits_after_its_topic_has_moved(cluster):
    client = Client(cluster)
    await client.topics("a", "b", placement=pb.PLACEMENT_SHARED)
    await client.run(records("a", b"1"), records("b", b"1"))
    async with await ClusterBackend(cluster).connect() as native:
        await native.admin.alter_topic("a", placement="dedicated")
    assert await client.values("a") == []
    assert await client.run(records("a", b"2"), step=1, end=COMMIT) == COMMITTED
    assert (await client.values("a"), await client.values("b")) == ([b"1", b"2"], [b"1"])


@pytest.mark.exhaustive
@with_api(nodes=5)
async def test_moving_a_replica_or_demanding_more_takes_a_topic_out_of_its_group(cluster):
    await Client(cluster).topics("s", "wide", placement=pb.PLACEMENT_SHARED)
    catalog = cluster.brokers()[0].catalog

    def voters(name):
        group = catalog.host_group(topic_of(cluster, f"default/{name}").group_ids[0])
        return sorted(map(group.node_of, group.observed.voters))

    async with await ClusterBackend(cluster).connect() as client:
        before = voters("s")
        leader = await client.admin.transfer_leader("s", 0, to_node_id=before[1])
        assert leader.node_id == before[1]
        with pytest.raises(errors.QuorumqError, match="has a replica already"):
            await client.admin.move_replica("s", 0, from_node_id=before[0], to_node_id=before[1])
        assert is_shared(cluster, "s")
        spare = min(cluster.nodes.keys() - before)
        await client.admin.move_replica("s", 0, from_node_id=before[0], to_node_id=spare)
        await cluster.until(lambda: voters("s") == sorted([*before[1:], spare]), "a moved replica")

        await client.policies.set_policy("wide", "wide", replication_factor=5)
        await cluster.until(lambda: len(voters("wide")) == 5, "five replicas")
        assert catalog.shared.factor == 3
