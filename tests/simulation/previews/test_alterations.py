"""The preview of an alteration counts what the alteration then removes."""

import asyncio

import pytest

from node.base.impact_text import ALREADY_ACCEPTED
from node.messaging.policies import losses, topic_losses
from node.store.replica import compaction_pass
from quorumq import QuorumqError, methods
from quorumq.v1.policies_pb2 import PreviewAlterationRequest
from quorumq.v1.records_pb2 import Header, Record
from tests.conformance.delivery_backends import with_client
from tests.simulation.api.declared import Declared

pytestmark = pytest.mark.longer

_SETTLED_S = 120


async def preview(client, subscription=None, **config):
    if subscription is None:
        request = PreviewAlterationRequest(topic={"name": "orders", "config": config})
    else:
        change = {"topic": "orders", "name": subscription, "config": config}
        request = PreviewAlterationRequest(subscription=change)
    return (await client.policies._call(methods.PREVIEW_ALTERATION, request)).impact


async def fill(cluster, body=b"order"):
    """Sends twelve records with three keys, of which four are for the region `eu`."""
    for region in ("eu", "us", "asia") * 4:
        key = region.encode()
        headers = [Header(name="region", value=key)]
        record = Record(value=body, key=key, subject=region, headers=headers)
        assert await Declared(cluster, "orders").publish(record) == [True]
    await asyncio.sleep(10)


async def stored(client):
    described = await client.admin.describe_topic("orders")
    return sum(one.record_count for one in described.partitions)


async def consume(client, count, *, held=0):
    """Takes up to `count` records, and accepts all but the first `held`. Returns their number."""
    records = await client.pull("orders", "work", count, wait_ms=2_000, lease_ms=60_000)
    await client.settle([one.receipt for one in records[held:]])
    return len(records)


KEEPING = {"retention_ms": 1_000, "retention_keeps_backlog": True}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("before", "consumed", "change", "expected"),
    [
        ({}, 0, {"retention_ms": 3_600}, 12),
        ({}, 0, {"retention_ms": 3_600_000}, 0),
        ({}, 0, {"record_bytes_max": 1_000, "partitions": 2}, 0),
        ({}, 5, KEEPING, 5),
        ({}, 0, KEEPING, 0),
        (KEEPING, 0, {"retention_keeps_backlog": False}, 12),
        ({}, 5, {"retention_consumed": True}, 5),
        ({}, 0, {"retention_consumed": True}, 0),
        ({}, 12, {"compaction": True}, 9),
        ({}, 0, {"compaction": True}, 0),  # The queue still needs them.
        ({}, 12, {"compaction": True, "compaction_lag_ms": 3_600_000}, 0),
        ({"compaction": True, "compaction_lag_ms": 3_600_000}, 12, {"compaction_lag_ms": 0}, 9),
    ],
)
@with_client(nodes=1, until_s=600)
async def test_a_topic(cluster, client, *, before, consumed, change, expected):
    await client.admin.create_topic("orders", **before)
    await client.admin.create_subscription("orders", "work", kind="queue")
    await fill(cluster)
    if consumed:
        assert await consume(client, consumed) == consumed
    impact = await preview(client, **change)
    assert (impact.deleted_messages, impact.may_delete_data) == (expected, expected > 0)
    await asyncio.sleep(_SETTLED_S)
    assert await stored(client) == 12, "a preview changes nothing"
    await client.admin.alter_topic("orders", **change, allow_data_loss=True)
    await asyncio.sleep(_SETTLED_S)
    assert await stored(client) == 12 - expected


@pytest.mark.parametrize("kept", [3, 12])
@with_client(nodes=1, until_s=600)
async def test_kept_dead_letters_are_no_loss_to_retention(cluster, client, *, kept):
    await client.admin.create_topic("orders")
    await client.admin.create_subscription("orders", "work", kind="queue")
    await fill(cluster)
    async with client.consumer("orders", "work") as consumer:
        for _ in range(kept):
            (await anext(consumer)).dead_letter()
    await asyncio.sleep(10)
    impact = await preview(client, retention_ms=1_000)
    assert (impact.deleted_messages, impact.may_delete_data) == (12 - kept, kept < 12)
    await client.admin.alter_topic("orders", retention_ms=1_000, allow_data_loss=True)
    await asyncio.sleep(_SETTLED_S)
    assert await stored(client) == kept


@with_client(nodes=1, until_s=600)
async def test_a_size_limit(cluster, client):
    await client.admin.create_topic("orders")
    await fill(cluster, bytes(200_000))
    impact = await preview(client, retention_bytes=1 << 20)
    await client.admin.alter_topic("orders", retention_bytes=1 << 20, allow_data_loss=True)
    await asyncio.sleep(_SETTLED_S)
    assert impact.deleted_messages == 12 - await stored(client) > 0


@with_client(nodes=1)
async def test_the_consumed_messages_of_a_queue_are_no_loss(cluster, client):
    await client.admin.create_topic("orders", retention_consumed=True)
    await client.admin.create_subscription("orders", "work", kind="queue")
    await fill(cluster)
    await consume(client, 12)
    assert not (await preview(client, retention_ms=1_000, compaction=True)).may_delete_data


@with_client(nodes=1)
async def test_consumed_records_behind_one_that_a_consumer_holds(cluster, client):
    await client.admin.create_topic("orders")
    await client.admin.create_subscription("orders", "work", kind="queue")
    await fill(cluster)
    await consume(client, 5, held=1)
    assert (await preview(client, retention_consumed=True)).deleted_messages == 4


@pytest.mark.parametrize(
    ("before", "change", "expected"),
    [
        ({}, {"selector": "region = 'eu'"}, 8),
        ({}, {"filter": 'headers.region != "eu"'}, 4),
        ({}, {"subject_filter": "us"}, 8),
        ({}, {"selector": "region IS NOT NULL"}, 0),
        ({}, {"lease_ms": 5_000}, 0),
        # A queue with a filter has sorted its backlog already.
        ({"selector": "region <> 'us'"}, {"subject_filter": "eu"}, 0),
        ({"selector": "region = 'eu'"}, {"selector": "region <> 'us'"}, 0),
    ],
)
@with_client(nodes=1)
async def test_the_filters_of_a_subscription(cluster, client, *, before, change, expected):
    await client.admin.create_topic("orders")
    for name in "work", "unchanged":
        await client.admin.create_subscription("orders", name, kind="queue", **before)
    await fill(cluster)
    impact = await preview(client, "work", **change)
    assert (impact.deleted_messages, impact.may_delete_data) == (expected, expected > 0)
    assert (ALREADY_ACCEPTED in impact.warnings) == bool(before)
    await client.admin.alter_subscription("orders", "work", **change, allow_data_loss=True)
    await asyncio.sleep(2)
    wanted = await client.pull("orders", "unchanged", 20)
    received = await client.pull("orders", "work", 20)
    assert len(wanted) - len(received) == expected


@pytest.mark.parametrize("kind", ["queue", "stream"])
@with_client(nodes=1)
async def test_an_idle_expiry(cluster, client, *, kind):
    await client.admin.create_topic("orders")
    await client.admin.create_subscription("orders", "work", kind=kind, idle_expiry_ms=3_600_000)
    await fill(cluster)
    impact = await preview(client, "work", idle_expiry_ms=5_000)
    assert (impact.deleted_messages, impact.expiring_queues) == (12, 1)
    assert not (await preview(client, "work", idle_expiry_ms=7_200_000)).may_delete_data


@with_client(nodes=1)
async def test_what_cannot_be_counted_asks(cluster, client, *, monkeypatch):
    await client.admin.create_topic("orders")
    await fill(cluster)
    monkeypatch.setattr(compaction_pass, "KEYS_MAX", 4)
    assert (await preview(client, compaction=True)).deleted_messages == 9
    monkeypatch.setattr(topic_losses, "COUNT_S_MAX", 0)
    impact = await preview(client, compaction=True)
    assert (impact.deleted_messages, impact.resources[0].is_upper_bound) == (12, True)

    await client.admin.create_subscription("orders", "work", kind="queue", start="earliest")
    monkeypatch.setattr(losses, "WORK_NS_MAX", -1)
    impact = await preview(client, "work", selector="region = 'eu'")
    assert (impact.deleted_messages, impact.resources[0].is_upper_bound) == (12, True)


@with_client(nodes=1)
async def test_an_invalid_change_is_refused(_cluster, client):
    await client.admin.create_topic("orders")
    await client.admin.create_subscription("orders", "work", kind="queue")
    with pytest.raises(QuorumqError, match="retention_ms"):
        await preview(client, retention_ms=5)
    with pytest.raises(QuorumqError, match="selector"):
        await preview(client, "work", selector="region =")
