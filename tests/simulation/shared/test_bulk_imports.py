"""Restores and mirrors many small topics without loading them."""

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from node.cli.backup import restore, small_topics
from node.log.copying.bulk import BulkWriter
from node.log.copying.importer import CommandWriter
from node.partition.commands import UNSTAMPED, Configure, Settings
from node.store.metadata.shared import apply
from node.store.replica import codec, instance
from node.store.replica.shared_store import SharedStore
from quorumq import RecordOptions
from tests.conformance.delivery_backends import ClusterBackend
from tests.integration.backups import produce
from tests.simulation.backup.harness import BackupScene, drain
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.admin import topic_of
from tests.simulation.shared.harness import restart_all, shared_replicas, until_parked
from tests.simulation.whole.shared_groups import page_violations

KEYS = [f"s{number}" for number in range(8)]
ENTRY = [b"5-1", [b"f", b"v"]]


@pytest.fixture(autouse=True)
def one_pack(monkeypatch, small_limits):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)
    monkeypatch.setattr(small_topics, "LISTED_MAX", 0)
    monkeypatch.setattr(restore, "_ESTIMATED_MAX", 0)  # The estimate loads what it examines.


async def fill(cluster, client, keys, queue):
    for key in keys:
        await cluster.connect().call("XADD", key, "5-1", "f", "v")
    await client.routing.declare_queue(queue, placement="shared")
    await produce(client, queue, [b"body"])


async def back_up_and_delete(cluster, client):
    scene = BackupScene(cluster, client)
    await scene.create()
    for topic in await client.admin.list_topics():
        await client.admin.delete_topic(topic.name)
    await asyncio.sleep(1)
    return scene


@pytest.mark.longer
@with_redis(nodes=1)
async def test_a_restore_takes_one_entry_and_keeps_sizes(cluster, *, built):
    async with await ClusterBackend(cluster).connect() as client:
        await fill(cluster, client, KEYS, "jobs")
        await until_parked(cluster)
        (host,) = shared_replicas(cluster)
        size = host.store.sizes.total("default")
        scene = await back_up_and_delete(cluster, client)
        index = host.group.applied_index
        built.clear()
        await scene.restore(client)
        await asyncio.sleep(1)
        assert (host.group.applied_index - index, built) == (1, set())
        assert host.store.sizes.total("default") == size > 0
        await restart_all(cluster)
        assert await drain(client, "jobs") == [b"body"]
    for key in KEYS:
        assert await cluster.connect().call("XRANGE", key, "-", "+") == [ENTRY]


@pytest.mark.longer
@with_redis(nodes=1)
async def test_what_is_restored_expires_without_being_used(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        await cluster.connect().call("XADD", "s", "*", "f", "v")
        await cluster.connect().call("EXPIRE", "s", 15)
        await client.admin.create_topic("aged", placement="shared", retention_ms=15_000)
        await client.routing.declare_queue("limited", placement="shared", message_ttl_ms=15_000)
        await client.routing.declare_queue("dated", placement="shared")
        await client.send("aged", b"body")
        await client.send("limited", b"body")
        await client.send("dated", b"body", options=RecordOptions(ttl_ms=15_000))
        await (await back_up_and_delete(cluster, client)).restore(client)
    await asyncio.sleep(5)
    assert topic_of(cluster) is not None
    sizes = shared_replicas(cluster)[0].store.sizes
    await cluster.until(lambda: not sizes.total("default"), "expiry", within_s=30)
    assert topic_of(cluster) is None


@pytest.mark.longer
@with_redis
async def test_an_image_equals_the_result_of_its_commands(cluster, *, monkeypatch):
    import_all = SharedStore._import

    def load_first(store, entry, message, batch):
        for image in message.images if store is shared_replicas(cluster)[0].store else ():
            loaded.append(store.instance(image.size.number))
        import_all(store, entry, message, batch)

    loaded = []
    monkeypatch.setattr(SharedStore, "_import", load_first)
    monkeypatch.setattr(instance, "_INLINE_BYTES_MAX", 60)
    async with await ClusterBackend(cluster).connect() as client:
        await fill(cluster, client, KEYS[:2], "jobs")
        await cluster.connect().call("XADD", KEYS[0], "MAXLEN", 1, "*", "f", "v")
        await (await back_up_and_delete(cluster, client)).restore(client)
    await asyncio.sleep(3)
    assert len(loaded) == 3
    assert await page_violations(cluster, {}) == []


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_standby_copies_old_and_new_topics_without_loading_them(source, standby):
    await fill(source.cluster, source.client, KEYS[:4], "old")
    held = set()
    broker = standby.cluster.brokers()[0]
    broker.router.watch_led(lambda _: held.update(broker.replicas.instances))
    await standby.mirror()
    await standby.caught_up()
    await fill(source.cluster, source.client, KEYS[4:], "new")
    await standby.caught_up()
    assert not held
    await standby.promote()
    assert [await standby.drain(name) for name in ("old", "new")] == [[b"body"]] * 2
    for key in KEYS:
        assert await standby.cluster.connect().call("XRANGE", key, "-", "+") == [ENTRY]


@two_sites(nodes=1)
async def test_a_refused_command_fails_its_whole_entry(source, standby):
    """The standby would otherwise move its cursor past a command that it lacks."""
    await fill(source.cluster, source.client, (), "jobs")
    await standby.mirror()
    await standby.caught_up()
    (broker,) = standby.cluster.brokers()
    (host,) = shared_replicas(standby.cluster)
    writer = CommandWriter(broker.cluster, host)
    bulk = BulkWriter(broker.router, writer, host)
    topic = broker.catalog.topic_by_name("default/jobs")
    assert await bulk.add_repeated(topic, codec.encode(Configure(UNSTAMPED, Settings())), 99)
    await bulk.send()
    with pytest.raises(RequestRefused, match="not the next entry"):
        await writer.flush()
