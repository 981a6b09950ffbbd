"""Checks that keys expire at their deadline, and that nothing acknowledged is overtaken by it."""

import asyncio

import pytest

from node.api.context import RequestContext
from node.api.redis_streams.entries import AdmittedExpiry, StreamEntriesApi
from node.partition.commands import CommandRefused, Reason
from node.store.salvage.replica import StoredReplica
from node.v1.entries_pb2 import ExpiryRule
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.backup.harness import with_backups
from tests.simulation.entries.harness import Caller
from tests.simulation.redis.harness import ErrorReply, with_redis

_NO_ROOM = CommandRefused(Reason.BAD_REQUEST, "the partition takes no further batch")


def _topic(cluster, key):
    return cluster.brokers()[0].controller.catalog.topic_by_name(f"default/{key}")


def _leader(cluster, key):
    return cluster.leader(_topic(cluster, key).group_ids[0])


def _leading_node(cluster, key):
    group_id = _topic(cluster, key).group_ids[0]
    return next(one for one in cluster.nodes.values() if one.broker.router.led_here(group_id))


@pytest.mark.longer
@with_redis
async def test_xadd_and_expire_are_one_log_entry_and_a_timer_deletes_the_stream(cluster):
    client = cluster.connect()
    await client.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
    await asyncio.sleep(2)
    catalog, group = cluster.brokers()[0].controller.catalog, _leader(cluster, "s").group
    version, index = catalog.version, group.last_index
    for n in range(1, 6):
        replies = await client.multi(["XADD", "s", n, "f", "v"], ["EXPIRE", "s", 60 // n])
        assert replies == [b"%d-0" % n, 1]
    assert (catalog.version, group.last_index) == (version, index + 5)
    await asyncio.sleep(11)
    assert await client.pipeline(["TTL", "s"], ["XLEN", "s"]) == [1, 5]
    await asyncio.sleep(1.2)
    assert _topic(cluster, "s") is None


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(3))
@with_redis
async def test_pipelined_entries_continue_in_order_in_the_successor(cluster, *, seed):
    writer, other = cluster.connect(1 + seed), cluster.connect(2)
    await writer.call("XADD", "s", "*", "n", -1)
    cluster.network.faults.delay_ms_max = 5
    await other.call("PEXPIRE", "s", 50)
    replies = []
    for n in range(0, 600, 3):
        replies += [writer.send("XADD", "s", "*", "n", n + more) for more in range(3)]
        await asyncio.sleep(0.002)
    ids = await asyncio.gather(*replies)
    assert all(isinstance(one, bytes) for one in ids)
    stored = await other.call("XRANGE", "s", "-", "+")
    first = int(stored[0][1][1])
    assert 0 <= first <= 75, "these were sent before the deadline"
    assert stored == [[ids[n], [b"n", b"%d" % n]] for n in range(first, 600)]
    assert await other.call("TTL", "s") == -1


@pytest.mark.exhaustive
@with_redis
async def test_a_renewal_at_the_deadline_either_fails_or_keeps_the_stream(cluster):
    client, outcomes = cluster.connect(), set()
    cluster.network.faults.delay_ms_max = 4
    for n in range(16):
        await client.multi(["XADD", "s", "*", "f", "v"], ["PEXPIRE", "s", 30])
        await asyncio.sleep(0.002 * n)
        renewed = await client.call(*(["PERSIST", "s"], ["EXPIRE", "s", 100])[n % 2])
        await asyncio.sleep(0.5)
        assert await client.call("EXISTS", "s") == renewed
        outcomes.add(renewed)
    assert outcomes == {0, 1}


@pytest.mark.longer
@with_redis(nodes=1)
async def test_every_command_misses_a_key_whose_timer_is_late(cluster):
    client = cluster.connect()
    for command, reply in (
        ("EXISTS s", 0),
        ("XLEN s", 0),
        ("TTL s", -2),
        ("DEL s", 0),
        ("EXPIRE s 9", 0),
        ("XACK s g 5", 0),
        ("XADD s 1 f v", b"1-0"),
        ("XGROUP CREATE s g 0 MKSTREAM", "OK"),
    ):
        await client.pipeline(["DEL", "s"], ["XADD", "s", 5, "f", "v"])
        await client.call("XGROUP", "CREATE", "s", "g", 0)
        await client.call("XREADGROUP", "GROUP", "g", "ann", "STREAMS", "s", ">")
        await client.call("PEXPIRE", "s", 100)
        cluster.nodes[1].clock.wall_offset_ms += 200
        assert await client.call(*command.split()) == reply, command
        await asyncio.sleep(3)


@pytest.mark.exhaustive
@with_redis
async def test_the_deadline_outlasts_a_failover_and_a_restart(cluster):
    client = cluster.connect()
    await client.multi(
        *(["XADD", key, 1, "f", "v"] for key in "ab"), ["EXPIRE", "a", 5], ["EXPIRE", "b", 40]
    )
    deadline_ms, leader = await client.call("PEXPIRETIME", "b"), _leading_node(cluster, "a")
    await leader.crash()
    await asyncio.sleep(8)
    assert _topic(cluster, "a") is None
    for node in cluster.nodes.values():
        if node is not leader:
            await node.stop()
    for node in cluster.nodes.values():
        node.start()
    await cluster.until(lambda: all(node.redis for node in cluster.nodes.values()), what="start")
    assert await cluster.connect().call("PEXPIRETIME", "b") == deadline_ms
    await asyncio.sleep(33)
    assert _topic(cluster, "b") is None


@pytest.mark.longer
@with_redis(nodes=1)
async def test_an_abort_undoes_the_deadline_and_foreign_topics_get_none(cluster):
    client, admin = cluster.connect(), cluster.nodes[1].services.api.admin
    await admin.create_topic(pb.CreateTopicRequest(name="native"), RequestContext())
    with pytest.raises(ErrorReply, match=r"not created through Redis.*cannot expire.*--retention"):
        await client.call("EXPIRE", "native", 1)
    assert await client.pipeline(["PERSIST", "native"], ["TTL", "native"]) == [0, -1]
    for key in "ab":
        await client.call("XADD", key, 1, "f", "v")
    staged, expiry = [], _leader(cluster, "a").store.machine.entries.expiry
    local = _leader(cluster, "b")
    local.store.machine.transactions.check_room = lambda: staged.append(1) or _NO_ROOM
    reply = await client.multi(["EXPIRE", "a", 1], ["XADD", "b", 2, "f", "v"])
    assert staged
    assert str(reply).startswith("EXECABORT")
    await asyncio.sleep(3)
    assert (await client.call("TTL", "a"), expiry.undecided) == (-1, [])


@pytest.mark.longer
@with_redis(nodes=1)
async def test_a_jump_of_the_clocks_deletes_nothing_during_the_grace_period(cluster):
    client = cluster.connect()
    await client.multi(["XADD", "s", 1, "f", "v"], ["EXPIRE", "s", 3_600])
    cluster.nodes[1].clock.wall_offset_ms += 86_400_000
    await asyncio.sleep(70)
    assert await client.pipeline(["TTL", "s"], ["XLEN", "s"]) == [0, 1]


@pytest.mark.longer
def test_a_reader_of_a_missing_key_sleeps_until_that_key_appears(monkeypatch):
    reads, read = [], StreamEntriesApi.read
    monkeypatch.setattr(StreamEntriesApi, "read", lambda *args: reads.append(1) or read(*args))

    async def scenario(cluster):
        client = cluster.connect()
        waiting = cluster.connect().send("XREAD", "BLOCK", 0, "STREAMS", "s", 0)
        await asyncio.sleep(1)
        reads.clear()
        for key in "abc":
            await client.call("XADD", key, 1, "f", "v")
        await asyncio.sleep(10)
        assert not reads
        await client.call("XADD", "s", 1, "f", "v")
        assert await waiting == [[b"s", [[b"1-0", [b"f", b"v"]]]]]

    with_redis.run(scenario, nodes=1)


@pytest.mark.longer
@with_backups
async def test_a_restored_stream_has_its_deadline(scene):
    api, context = scene.cluster.nodes[1].services.api, RequestContext()
    await api.admin.stream_keys.create("default/s", b"s", context)
    await Caller(scene.cluster)("XADD s 1 f v")
    await scene.create()
    rules = [ExpiryRule(ms=60_000, is_relative=True)]
    expiry = AdmittedExpiry(_topic(scene.cluster, "s"), rules, [])
    await api.stream_entries.add_atomically((), (), api.transactions, context, [expiry])
    await scene.create()
    await scene.restore(scene.client, {"s": "copy"})
    topics = [_topic(scene.cluster, key) for key in ("s", "copy")]
    original, copy = [await api.stream_entries.deadline(one, context) for one in topics]
    assert original.deadline_ms == copy.deadline_ms > 0
    await asyncio.sleep(61)
    assert _topic(scene.cluster, "copy") is None


@pytest.mark.longer
@pytest.mark.parametrize("renewal", [[], [["XADD", "s", 1, "f", "v"], ["XADD", "s", 9, "f", "v"]]])
@with_redis(nodes=1)
async def test_salvage_keeps_a_renewal_that_follows_a_lost_entry(cluster, *, renewal):
    client, node = cluster.connect(), cluster.nodes[1]
    await client.multi(["XADD", "s", 1, "f", "v"], ["EXPIRE", "s", 30])
    await client.call("XADD", "s", 2, "f", "v")
    group = _leader(cluster, "s").raft
    lost_index = group.last_index
    await client.multi(*renewal, ["EXPIRE", "s", 900])
    deadline_ms = await client.call("PEXPIRETIME", "s")
    await node.crash()
    batch = node.engine.new_batch()
    batch.delete(StoredReplica(node.engine, group.group_id).entry_key(lost_index))
    node.engine.write(batch)
    assert await node.salvage()
    node.start()
    await asyncio.sleep(40)
    assert await cluster.connect().call("PEXPIRETIME", "s") == deadline_ms
