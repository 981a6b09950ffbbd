"""Salvages pages that contradict each other, as they do when a lost table uncovers older rows."""

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.store.storage import keys
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.damage import instance_keys, instance_of
from tests.simulation.harness import simulated
from tests.simulation.shared.harness import checkpoint, keys_in, salvage, until_parked

pytestmark = pytest.mark.longer
NAMES = "deleted", "kept", "replaced"


@simulated(nodes=1, checkpoint_entries_max=1_000).extend
async def with_queues(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        for name in NAMES:
            await fill(client, name, b"old")
        await checkpoint(cluster)
        yield cluster, client


async def fill(client, name, value):
    await client.routing.declare_queue(name, placement="shared")
    await client.routing.publish("", value, routing_key=name)


async def contents(client):
    found = {}
    for topic in await client.admin.list_topics():
        values = [record.value async for record in client.reader(topic.name, follow=False)]
        found[topic.name.removeprefix("default/")] = values
    return found


def catalog_pages(node, prefix=b""):
    return keys_in(node, CONTROLLER_GROUP_ID, keys.CHECKPOINT_PAGE + bytes(4) + prefix)


@pytest.mark.parametrize("reverts_updates", [False, True])
@with_queues
async def test_deleted_queues_do_not_return_with_their_pages(cluster, client, *, reverts_updates):
    node = cluster.nodes[1]
    deleted_keys = instance_keys(node, "deleted") + instance_keys(node, "replaced")
    old_rows = {key: node.engine.get(key) for key in catalog_pages(node) + deleted_keys}
    for name in "deleted", "replaced":
        await client.routing.delete_queue(name)
    await fill(client, "replaced", b"new")
    await until_parked(cluster)
    await checkpoint(cluster)
    for key, value in old_rows.items():
        if reverts_updates or node.engine.get(key) is None:
            node.engine.open_batch().put(key, value)

    findings = await salvage(cluster)

    assert await contents(client) == {"kept": [b"old"], "replaced": [b"new"]}
    lost = "default/replaced: its settings, subscriptions and queue declarations are lost"
    assert findings == ([lost] if reverts_updates else [])
    assert not any(map(node.engine.get, deleted_keys))
    assert len(catalog_pages(node, b"s")) == node.broker.catalog.shared.counters.subscriptions


@with_queues
async def test_queues_outlive_the_checkpoint_of_the_catalog(cluster, client):
    lost = keys_in(cluster.nodes[1], CONTROLLER_GROUP_ID, keys.CHECKPOINT_SEGMENT)
    await salvage(cluster, lost=lost)
    await fill(client, "later", b"new")
    for name, value in ("kept", b"old"), ("later", b"new"):
        (message,) = await client.pull(name, "queue", wait_ms=5_000)
        assert message.record.value == value


@with_queues
async def test_a_rebuilt_group_completes_a_deletion_in_its_log(cluster, client):
    node = cluster.nodes[1]
    host, number = instance_of(node.broker, "deleted")
    old_rows = {key: node.engine.get(key) for key in keys_in(node, host.group_id)}
    deleted_keys = instance_keys(node, "deleted")
    await client.routing.delete_queue("deleted")
    await cluster.until(lambda: not host.store.cache.exists(number), "the deletion")
    await node.stop()
    for key, value in old_rows.items():
        node.engine.open_batch().put(key, value)

    await node.salvage()

    assert not any(map(node.engine.get, deleted_keys))
    node.start()
    assert await contents(client) == {"kept": [b"old"], "replaced": [b"old"]}
