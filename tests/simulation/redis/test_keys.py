"""Checks how keys map to topics, and the commands that list and delete them."""

import pytest

from node.api.context import RequestContext
from node.protocols.redis import key_listing
from node.store.metadata.listing import topic_names
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.redis.harness import ErrorReply, with_redis


@pytest.mark.longer
def test_any_key_works_and_only_streams_can_be_deleted(monkeypatch):
    monkeypatch.setattr(key_listing, "SCANNED_TOPICS_MIN", 2)
    keys = [b"", b"a:b/c", b"\xff", b"k" * 1_024, b"other#2"]

    async def scenario(cluster):
        client, admin = cluster.connect(), cluster.nodes[1].services.api.admin
        orders = pb.CreateTopicRequest(name="orders", config={"partitions": 2})
        await admin.create_topic(orders, RequestContext())
        for key in (*keys, "orders#1"):
            await client.call("XADD", key, "1", "f", "v")
        assert await client.pipeline(["XLEN", "orders#0"], ["XLEN", "orders#1"]) == [0, 1]
        with pytest.raises(ErrorReply, match=r"^WRONGTYPE .*'orders#0' to 'orders#1'"):
            await client.call("XLEN", "orders")
        with pytest.raises(ErrorReply, match="has only 2 partitions"):
            await client.call("XADD", "orders#2", "1", "f", "v")
        scanned, cursor = [], None
        while cursor != b"0":
            cursor, some = await client.call("SCAN", cursor or 0)
            scanned += some
        assert sorted(scanned) == sorted([*keys, b"orders#0", b"orders#1"])
        assert await client.call("EXISTS", "orders#1", "orders#3", "", "") == 3
        with pytest.raises(ErrorReply, match="not created through Redis"):
            await client.call("DEL", "", "orders#0")
        change = pb.AlterTopicRequest(name="a.3Ab.2Fc.esc", config={"retention_ms": 60_000})
        change.update_mask.paths.append("retention_ms")
        await admin.alter_topic(change, RequestContext())
        assert await client.call("DEL", "", "", "a:b/c", "missing") == 2
        assert await client.call("FLUSHALL") == "OK"
        assert await client.call("KEYS", "*") == [b"orders#0", b"orders#1"]

    with_redis.run(scenario, nodes=1)


@with_redis(nodes=1, settings={"redis_databases": ("default", "shop")})
async def test_databases_are_namespaces(cluster):
    client = cluster.connect()
    for database in (0, 1, 2):
        await client.pipeline(["SELECT", database], ["XADD", "s", "1", "f", database])
    catalog = cluster.brokers()[0].controller.catalog
    assert list(topic_names(catalog)) == ["db2/s", "default/s", "shop/s"]
    await client.call("FLUSHDB")
    assert (await client.call("INFO", "keyspace")).split()[2:] == [
        b"db%d:keys=1,expires=0,avg_ttl=0" % n for n in (0, 1)
    ]
    assert await client.send("SELECT", 16) == ErrorReply("ERR DB index is out of range")


@with_redis(nodes=1)
async def test_keys_outlast_the_addition_of_partitions(cluster):
    client, admin = cluster.connect(), cluster.nodes[1].services.api.admin
    await admin.create_topic(pb.CreateTopicRequest(name="native"), RequestContext())
    for key in ("native", "stream"):
        await client.call("XADD", key, "1", "f", "v")
    assert await client.pipeline(["XLEN", "native#0"], ["XLEN", "stream#0"]) == [1, 0]
    for name in ("native", "stream"):
        change = pb.AlterTopicRequest(name=name, config={"partitions": 2})
        change.update_mask.paths.append("partitions")
        await admin.alter_topic(change, RequestContext())
    keys = ("native#0", "native#1", "stream", "stream#0", "stream#1")
    assert await client.pipeline(*(["XLEN", key] for key in keys)) == [1, 0, 1, 1, 0]
    listed = [b"native#0", b"native#1", b"stream", b"stream#1"]
    assert await client.call("KEYS", "*") == listed
    assert await client.call("DBSIZE") == len(listed)
    assert await client.call("SCAN", 0, "MATCH", "stream") == [b"0", [b"stream"]]
    assert await client.call("KEYS", "stream#*") == [b"stream#0", b"stream#1"]
    with pytest.raises(ErrorReply, match="is one partition of the stream 'stream'"):
        await client.call("DEL", "stream#1")
    assert await client.call("DEL", "stream#1", "stream") == 1
