"""Checks which topics accept a local retention, and what the admin API shows of tiered ones."""

import asyncio
from random import Random

import pytest

from node.cli.resources.topics import _print_partitions
from node.protocols.rabbitmq_json.items import Definition
from node.protocols.rabbitmq_json.policy_json import policy_item, policy_of
from quorumq import errors
from quorumq.v1 import policies_pb2
from tests.conformance.delivery_backends import with_client
from tests.integration.backups import values
from tests.simulation.backup.harness import BackupScene
from tests.simulation.cluster import SimCluster
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.policies.harness import effective

VALUES = [Random(number).randbytes(1_000) for number in range(20)]


with_remote_store = with_client(nodes=1, remote_store=True, until_s=900)


async def refusal(call):
    with pytest.raises(errors.InvalidRequest) as caught:
        await call
    return caught.value.message


async def produce(client, topic, sent, **options):
    """Stores each value in a batch of its own."""
    async with client.producer(topic) as producer:
        for value in sent:
            await producer.send_and_wait(value, **options)


async def offloaded(client, topic, partition=0):
    """Returns the partition's description once all of its records but the newest are remote."""

    async def describe():
        return (await client.admin.describe_topic(topic)).partitions[partition]

    async with asyncio.timeout(120):
        while (found := await describe()).local_offset < max(1, found.latest_offset - 1):  # noqa: ASYNC110
            await asyncio.sleep(1)
    return found


@with_remote_store
async def test_contradicting_settings_are_refused_in_either_order(_cluster, client):
    create, alter = client.admin.create_topic, client.admin.alter_topic
    await create("table", compaction=True)
    await create("log", local_retention_ms=60_000, retention_ms=60_000)
    for call in (
        create("both", compaction=True, local_retention_bytes=1),
        alter("table", local_retention_ms=5),
        alter("log", compaction=True),
    ):
        assert "both tiered and compacted" in await refusal(call)
    assert "above retention_ms 59999" in await refusal(alter("log", retention_ms=59_999))
    large = {"retention_bytes": 2 << 20, "local_retention_bytes": 3 << 20}
    assert "above retention_bytes" in await refusal(client.policies.set_policy("p", "", **large))
    config = (await alter("log", local_retention_ms=0, compaction=True)).topic.config
    assert config.compaction
    assert not config.HasField("local_retention_ms")


def test_tiering_needs_a_store():
    async def scenario(_cluster, client):
        await client.admin.create_topic("t", local_retention_bytes=0)
        for call in (
            client.admin.create_topic("new", local_retention_bytes=1),
            client.admin.alter_topic("t", local_retention_ms=1),
            client.policies.set_policy("p", "", local_retention_ms=1),
        ):
            with pytest.raises(errors.InvalidRequest):
                await call

    with_remote_store.run(scenario, remote_store=False)


@with_remote_store
async def test_a_policy_skips_the_topics_that_its_own_setting_would_move_or_break(cluster, client):
    async def limit_of(topic):
        return (await effective(cluster, topic=topic)).get("local_retention_ms")

    await client.policies.set_policy("p", "", local_retention_ms=5_000)
    create = client.admin.create_topic
    await create("log", local_retention_ms=1_000)
    await create("table", compaction=True, retention_ms=60_000)
    await create("small", placement="shared")
    assert await limit_of("log") == (5_000, "POLICY")
    assert (await limit_of("table"), await limit_of("small")) == (None, None)
    done = await client.policies.set_policy("o", "", is_operator=True, local_retention_ms=2_000)
    assert "compacted queues and topics: 'table', 'small'" in " ".join(done.impact.warnings)
    assert await limit_of("log") == (2_000, "OPERATOR_POLICY")

    both = create("both", placement="shared", local_retention_ms=1_000)
    assert "a shared topic cannot be tiered" in await refusal(both)
    await produce(client, "small", [b"kept"])
    moved = await client.admin.alter_topic("small", local_retention_bytes=1 << 30)
    assert not moved.topic.config.placement
    assert await limit_of("small") == (2_000, "OPERATOR_POLICY")
    assert await values(client, "small") == [b"kept"]


def test_definitions_carry_the_local_retention_of_a_policy():
    settings = {"local_retention_ms": 1_500, "local_retention_bytes": 7}
    policy = policies_pb2.Policy(namespace="default", name="p", settings=settings)
    imported = policy_of(
        Definition("p", "/", policy_item(policy)), "default", "p", is_operator=False
    )
    assert (imported.settings, imported.ignored_keys_json) == (policy.settings, "")


@pytest.mark.longer
def test_an_existing_topic_is_tiered_grows_and_keeps_its_remote_records_when_turned_off(capsys):
    async def scenario(_cluster, client):
        admin = client.admin
        await admin.create_topic("t")
        await produce(client, "t", VALUES)
        before = (await admin.describe_topic("t")).partitions[0]
        assert (before.HasField("local_offset"), before.remote_bytes) == (False, 0)
        await admin.alter_topic("t", local_retention_ms=1_000, partitions=2)
        await produce(client, "t", VALUES, partition=1)
        parts = [await offloaded(client, "t", partition) for partition in (0, 1)]
        assert parts[0].stored_bytes == before.stored_bytes
        assert all(0 < one.remote_bytes <= one.stored_bytes for one in parts)
        _print_partitions(parts)

        await admin.alter_topic("t", reset=["local_retention_ms"])
        await produce(client, "t", VALUES, partition=0)
        await asyncio.sleep(60)
        parts = (await admin.describe_topic("t")).partitions
        assert parts[0].local_offset <= len(VALUES)
        sums = await admin.get_statistics()
        assert sums.totals.remote_bytes == sum(one.remote_bytes for one in parts)
        assert sorted(await values(client, "t")) == sorted(VALUES * 3)
        assert "in the remote store" in await refusal(admin.alter_topic("t", compaction=True))
        await admin.delete_records("t", {one.partition: one.local_offset for one in parts})
        await admin.alter_topic("t", compaction=True)

    with_remote_store.run(scenario)
    assert {"local", "remote"} <= set(capsys.readouterr().out.lower().split())


@pytest.mark.longer
@pytest.mark.parametrize("has_store", [False, pytest.param(True, marks=pytest.mark.longer)])
@with_remote_store
async def test_a_restore_keeps_the_settings(cluster, client, *, has_store):
    await client.admin.create_topic("t", local_retention_ms=1_000)
    await produce(client, "t", VALUES)
    await offloaded(client, "t")
    await (scene := BackupScene(cluster, client)).create()
    async with with_remote_store.start(Random(2), remote_store=has_store) as (_, target):
        warnings = await scene.restore(target)
        assert any("remote_store" in one for one in warnings) != has_store
        await target.admin.create_topic("t", local_retention_ms=1_000)
        altered = await target.admin.alter_topic("t", retention_ms=86_400_000)
        assert altered.topic.config.local_retention_ms == 1_000
        if has_store:
            await offloaded(target, "t")
        assert await values(target, "t") == VALUES


@pytest.mark.longer
@pytest.mark.parametrize("has_store", [False, True])
def test_a_standby_keeps_the_settings(has_store):
    stores = iter([True, has_store])

    async def scenario(source, standby):
        await source.client.admin.create_topic("t", local_retention_ms=1_000)
        await produce(source.client, "t", VALUES)
        await offloaded(source.client, "t")
        await standby.mirror()
        await standby.caught_up()
        if has_store:
            await offloaded(standby.client, "t")
        await standby.promote()
        described = await standby.client.admin.describe_topic("t")
        assert described.topic.config.local_retention_ms == 1_000
        assert await values(standby.client, "t") == VALUES

    def cluster(random, nodes):
        return SimCluster(random, nodes=nodes, remote_store=next(stores))

    two_sites.run(scenario, nodes=1, kind=cluster)
