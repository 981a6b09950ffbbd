"""Tests Pub/Sub across nodes, under faults and with slow subscribers. tests/redis/parity compares
the replies themselves with those of Redis."""

import asyncio

import pytest

from node.api import channels
from node.base.background.timing import poll_until
from node.messaging.live.forwarding import SILENCE_S_MAX
from node.protocols.redis import subscriber
from quorumq.v1.connections_pb2 import ListConnectionsRequest
from tests.simulation.api.secured import root
from tests.simulation.redis.harness import ErrorReply, encode_command, with_redis


def now():
    return asyncio.get_running_loop().time()


async def subscribed(cluster, node_id, *command):
    client = cluster.connect(node_id)
    await client.call(*command)
    return client


def counters(cluster, node_id):
    return cluster.nodes[node_id].services._counters


@pytest.mark.longer
@with_redis
async def test_messages_cross_nodes_in_order_and_only_to_those_with_subscribers(cluster):
    publisher = cluster.connect(1)
    assert await publisher.call("PUBLISH", "a", "unheard") == 0
    forwarded = counters(cluster, 1).live_forwarded_messages
    assert await publisher.call("PUBLISH", "a", "unheard") == 0
    assert counters(cluster, 1).live_forwarded_messages == forwarded == 2

    exact = await subscribed(cluster, 2, "SUBSCRIBE", "a")
    assert await publisher.call("PUBLISH", "a", "first") == 1
    pattern = await subscribed(cluster, 3, "PSUBSCRIBE", "[ab]")
    shard = await subscribed(cluster, 1, "SSUBSCRIBE", "a")
    values = [b"%d" % number for number in range(300)]
    assert await publisher.pipeline(*(["PUBLISH", "a", one] for one in values)) == [2] * 300
    assert await cluster.connect(3).call("SPUBLISH", "a", b"\xff") == 1
    assert exact.pushes() == [[b"message", b"a", one] for one in (b"first", *values)]
    assert pattern.pushes() == [[b"pmessage", b"[ab]", b"a", one] for one in values]
    assert shard.pushes() == [[b"smessage", b"a", b"\xff"]]

    await subscribed(cluster, 3, "SUBSCRIBE", "a")
    listings = ("CHANNELS", "NUMSUB a b", "NUMPAT", "SHARDCHANNELS b*", "SHARDNUMSUB a")
    replies = await publisher.pipeline(*(["PUBSUB", *one.split()] for one in listings))
    assert replies == [[b"a"], [b"a", 2, b"b", 0], 1, [], [b"a", 1]]
    request = ListConnectionsRequest(filter={"protocol": "redis"})
    listed = await cluster.nodes[1].services.api.admin.list_connections(request, root())
    found = [(*one.sources, one.totals.delivered_messages) for one in listed.connections]
    assert {("a", 301), ("[ab]", 300)} < set(found)


@pytest.mark.longer
@pytest.mark.parametrize(("publisher", "subscriber"), [(4, 5), (5, 4), (2, 5)])
@with_redis
async def test_a_joining_node_misses_no_message(cluster, *, publisher, subscriber):
    for node_id in (4, 5):
        node = cluster.node_type(cluster, node_id)
        node.initial_peers = {**cluster.initial_peers, node_id: node.endpoint}
        cluster.nodes[node_id] = node
        node.start()
    await poll_until(lambda: all(one.redis for one in cluster.nodes.values()), 0.001)
    listener = await subscribed(cluster, subscriber, "SUBSCRIBE", "a")
    await cluster.connect(publisher).call("PUBLISH", "a", "first")
    await cluster.until(lambda: listener.pushes() == [[b"message", b"a", b"first"]], "message")


@pytest.mark.longer
@with_redis
async def test_a_silent_node_delays_one_publish_and_gets_the_others_once(cluster):
    near, far = [await subscribed(cluster, n, "SUBSCRIBE", "a") for n in (2, 3)]
    publisher, began = cluster.connect(1), now()
    assert await publisher.call("PUBLISH", "a", 0) == 2
    cluster.network.block(3, 1)  # Requests still arrive, and are repeated.
    assert [await publisher.call("PUBLISH", "a", n) for n in range(1, 20)] == [1] * 19
    assert now() - began < 1.5
    cluster.network.heal()
    await asyncio.sleep(2.5)
    assert near.pushes() == far.pushes() == [[b"message", b"a", b"%d" % n] for n in range(20)]

    await cluster.nodes[3].crash()
    assert await publisher.call("PUBLISH", "a", "lost") == 1
    await asyncio.sleep(SILENCE_S_MAX + 1.5)
    assert counters(cluster, 1).live_dropped_messages == 1
    began = now()
    assert await publisher.pipeline(["PUBLISH", "a", 1], ["PUBSUB", "NUMSUB", "a"]) == [
        1,
        [b"a", 1],
    ]
    assert now() - began < 0.1

    cluster.nodes[3].start()
    await cluster.until(lambda: cluster.nodes[1].broker.cluster.is_alive(3), "a heartbeat")
    await subscribed(cluster, 3, "SUBSCRIBE", "a")
    assert await publisher.pipeline(*[["PUBLISH", "a", "counted"]] * 2) == [2, 2]


@with_redis(nodes=1, workers=2)
async def test_messages_cross_the_workers_of_a_node(cluster):
    listeners = [await subscribed(cluster, n, "SUBSCRIBE", "a") for n in cluster.nodes]
    for member_id in cluster.nodes:
        commands = ["PUBLISH", "a", "x"], ["PUBSUB", "NUMSUB", "a"]
        assert await cluster.connect(member_id).pipeline(*commands) == [2, [b"a", 2]]
    assert [one.pushes() for one in listeners] == [[[b"message", b"a", b"x"]] * 2] * 2


def test_a_slow_subscriber_catches_up_or_is_closed_and_delays_nobody(monkeypatch):
    monkeypatch.setattr(subscriber, "BACKLOG_BYTES_MAX", 100_000)
    monkeypatch.setattr(subscriber, "NODE_BACKLOG_BYTES_MAX", 150_000)

    async def scenario(cluster):
        publisher, body = cluster.connect(), bytes(10_000)

        async def publish(channel, count):
            return await publisher.pipeline(*[["PUBLISH", channel, body]] * count)

        fast, *slow = [await subscribed(cluster, 1, "SUBSCRIBE", "a") for _ in range(6)]
        other = await subscribed(cluster, 1, "SUBSCRIBE", "b")
        for client in (*slow, other):
            client.stop_reading()
        assert await publish("a", 1) + await publish("a", 8) == [6] * 9  # They share one copy.
        slow[0].write(b"UNSUBSCRIBE\r\n")
        await asyncio.sleep(0.01)
        slow[0].resume_reading()
        await asyncio.sleep(0.01)
        assert [one[0] for one in slow[0].pushes()] == [b"message"] * 9 + [b"unsubscribe"]

        await publish("b", 1)
        await publish("b", 7)  # The node's limit closes those that are furthest behind.
        assert [one.is_closed for one in (*slow[1:], other)] == [True] * 4 + [False]
        assert (await publish("b", 4))[-1] == 0
        assert (other.is_closed, len(fast.pushes())) == (True, 9)
        assert cluster.nodes[1].redis._shared.backlogs.used_bytes == 0
        assert counters(cluster, 1).live_subscriptions_now == 1

    with_redis.run(scenario, nodes=1)


@with_redis(nodes=1)
async def test_exec_publishes_after_its_writes_and_not_after_a_failure(cluster):
    listener, client = await subscribed(cluster, 1, "SUBSCRIBE", "a"), cluster.connect()
    publish, reader = ["PUBLISH", "a", "added"], cluster.connect()
    done = asyncio.ensure_future(client.multi(publish, ["XADD", "s", "1", "f", "v"], publish))
    await listener.expect()
    assert await reader.call("XLEN", "s") == 1
    assert await done == [1, b"1-0", 1]
    listener.pushes()
    failed = await client.multi(publish, ["XADD", "s", "*", "f", bytes(16 << 20)])
    assert str(failed).startswith("EXECABORT")
    assert listener.pushes() == []


@pytest.mark.longer
def test_a_command_beyond_a_limit_fails_whole_and_many_subscriptions_end_with_reset(monkeypatch):
    monkeypatch.setattr(channels, "SUBSCRIPTION_BYTES_MAX", 3_100_000)

    async def scenario(cluster):
        client, names = cluster.connect(), range(5_000)
        refused = await client.pipeline(
            ["SUBSCRIBE", "a", "x" * 1_025],
            ["PSUBSCRIBE", *names],
            ["PUBLISH", "x" * 1_025, 1],
            ["PUBLISH", "a", bytes(channels.MESSAGE_BYTES_MAX + 1)],
            ["PUBSUB", "CHANNELS", "x" * 1_025],
        )
        assert [isinstance(one, ErrorReply) and str(one)[:4] for one in refused] == ["ERR "] * 5
        for _ in range(2):
            client.write(encode_command("SUBSCRIBE", *names) + b"RESET\r\n")
            await asyncio.sleep(0.1)
            assert client.pushes()[-2:] == [[b"subscribe", b"4999", 5_000], "RESET"]
            assert counters(cluster, 1).live_subscriptions_now == 0

    with_redis.run(scenario, nodes=1)


@pytest.mark.longer
@with_redis
async def test_the_subscribers_of_a_node_that_is_cut_off_are_disconnected(cluster):
    forms = "SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE"
    cut_off = [await subscribed(cluster, 3, form, "a") for form in forms]
    bystander = await subscribed(cluster, 2, "SUBSCRIBE", "a")
    for other in (1, 2):
        cluster.network.block(3, other)
        cluster.network.block(other, 3)
    await asyncio.sleep(SILENCE_S_MAX + 1)
    assert [client.is_closed for client in cut_off] == [True] * 3

    again, unaffected = [await subscribed(cluster, 3, "SUBSCRIBE", name) for name in "ab"]
    assert await cluster.connect(3).call("PUBLISH", "a", "local") == 1
    await asyncio.sleep(1)
    assert await cluster.connect(1).call("PUBLISH", "a", "missed") == 1
    await asyncio.sleep(2 * SILENCE_S_MAX)
    assert not again.is_closed
    cluster.network.heal()
    await cluster.until(lambda: again.is_closed, "the report of the gap")
    assert (bystander.is_closed, unaffected.is_closed) == (False, False)


@pytest.mark.longer
@with_redis
async def test_one_cut_link_disconnects_only_those_who_miss_a_message(cluster):
    missing = await subscribed(cluster, 3, "SSUBSCRIBE", "a")
    others = [
        await subscribed(cluster, 3, *one) for one in (("SUBSCRIBE", "a"), ("SSUBSCRIBE", "b"))
    ]
    cluster.network.block(1, 3)
    cluster.network.block(3, 1)
    assert await cluster.connect(1).call("SPUBLISH", "a", "missed") == 0
    await asyncio.sleep(2 * SILENCE_S_MAX)
    assert [client.is_closed for client in (missing, *others)] == [True, False, False]
