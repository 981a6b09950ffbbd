"""Tests that the accounts of every protocol name each loss, and survive what their queues do."""

import asyncio

import pytest

from cluster import features
from node.protocols.amqp import methods as m
from quorumq import RemovalCause
from quorumq.v1 import admin_pb2 as pb
from tests.accounts import terms
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import AT_MOST_ONCE, REJECT
from tests.simulation.backup.harness import with_backups
from tests.simulation.damage import instance_keys
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.receivers import RECEIVERS
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, finish, send
from tests.simulation.observability.test_replica_metrics import by_subscription
from tests.simulation.old_state import upgrade
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import checkpoint, restart_all, salvage


async def account_of(cluster, topic, name):
    request = pb.DescribeSubscriptionRequest(topic=topic, name=name)
    return (await api_of(cluster).admin.describe_subscription(request, ANYONE)).account


async def counted(queue):
    await asyncio.sleep(1)
    return terms((await queue.info()).account)


async def traced(cluster, topic, offset):
    request = pb.TraceRecordRequest(topic=topic, partition=0, offset=offset)
    return (await api_of(cluster).admin.trace_record(request, ANYONE)).traces[0]


@pytest.mark.longer
@with_api(nodes=1)
async def test_each_cause_is_counted_and_traced(cluster):
    queue = await declared(cluster, length_max=10, delivery_limit=0, **AT_MOST_ONCE)
    await queue.publish(b"brief", ttl_ms=100)
    await asyncio.sleep(1)
    await queue.publish(*numbers(12))
    await asyncio.sleep(1)
    for action in ("ack", "retry", "dead_letter"):
        await queue.settle(await queue.get(), **{action: {}})
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.cancel_records("q", "queue", [(0, 7)])
        await client.admin.seek("q", "queue", 9, allow_data_loss=True)
        await client.routing.purge_queue("q")
    causes = dict(ttl=1, length_limit=2, delivery_limit=1, rejection=1, cancellation=1, seek=2)
    assert await counted(queue) == dict(received=13, acknowledged=1, purge=4, **causes)
    account = (await queue.info()).account
    assert not account.began_late
    assert account.since_ms < account.removals[0].last_at_ms < account.removals[1].last_at_ms
    assert await by_subscription(cluster, "received_records") == {"queue": 13}
    assert await by_subscription(cluster, "removed_records") == {"queue": 4}, "the largest cause"

    await asyncio.sleep(30)  # The topic deletes the settled records.
    ends = [(await traced(cluster, "q", n)).subscriptions[0].deliveries[0] for n in range(10)]
    assert "retention" not in str(await traced(cluster, "q", 0))
    assert ends.pop(3).notes == ["It was acknowledged."]
    assert [RemovalCause(one.removal_cause).name for one in ends] == [
        *("TTL", "LENGTH_LIMIT", "LENGTH_LIMIT", "DELIVERY_LIMIT", "REJECTION"),
        *("SEEK", "CANCELLATION", "SEEK", "PURGE"),
    ]


@with_api(nodes=1)
async def test_a_dropped_dead_letter_is_a_removal(cluster):
    route = {"dead_letter_exchange": "", "dead_letter_routing_key": "dead"}
    queue = await declared(cluster, **route, **AT_MOST_ONCE)
    await queue.publish(b"unroutable", ttl_ms=100)
    assert await counted(queue) == dict(received=1, ttl=1)
    dead = await declared(cluster, "dead", length_max=2, **REJECT)
    await queue.publish(*numbers(5))
    await queue.settle(await queue.get(5), dead_letter={})
    losses = dict(ttl=1, rejection=3, dead_rejection=2)
    assert await counted(queue) == dict(received=6, **losses)
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.redrive("dead")
        await asyncio.sleep(3)
    assert await counted(dead) == dict(received=2, redrive=2)
    assert await counted(queue) == dict(received=8, waiting=2, **losses)


@pytest.mark.longer
@with_backups
async def test_retention_is_told_from_a_purge_of_the_topic(scene):
    admin = scene.client.admin
    await admin.create_topic("t", retention_ms=60_000)
    for kind in ("queue", "stream"):
        await admin.create_subscription("t", kind, kind=kind)
    await send(scene, "t", range(5))
    await admin.delete_records("t", {0: 2})
    await asyncio.sleep(90)
    for kind in ("queue", "stream"):
        account = await account_of(scene.cluster, "t", kind)
        assert terms(account) == dict(received=5, purge=2, retention=3)
    for offset, cause in ((1, "by a purge"), (2, "by retention")):
        trace = await traced(scene.cluster, "t", offset)
        assert f"deleted {cause}" in trace.notes[0]
        assert [cause in one.deliveries[0].notes[0] for one in trace.subscriptions] == [True] * 2


@pytest.mark.longer
@with_every_client
async def test_the_consumers_of_every_protocol_are_counted(clients):
    for kind in RECEIVERS:
        queue = await creators.declared(clients, kind.__name__)
        for send_one in senders.SENDERS:
            await send_one(clients, queue, "text")
        named, count = Declared(clients.cluster, queue.name), len(senders.SENDERS)
        async with kind(clients, queue) as receiver:
            while await receiver.receive():
                pass
            assert await counted(named) == dict(received=count, in_flight=count)
            await receiver.acknowledge()
        assert await counted(named) == dict(received=count, acknowledged=count)


@with_every_client
async def test_an_exclusive_queue_has_an_account(clients):
    channel, queue = clients.amqp, Declared(clients.cluster, "own")
    letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    await channel.declare("own", {"x-max-length": 4, **letters}, exclusive=True)
    for _ in range(6):
        channel.publish("own")
    assert await counted(queue) == dict(received=6, waiting=4, length_limit=2)
    await channel.declare("dead")
    for _ in range(3):
        await channel.get("own")
    channel.ack(1)
    channel.send(m.BasicReject(delivery_tag=2, requeue=False))
    await channel.call(m.QueuePurge(queue="own"))
    gone = dict(acknowledged=1, length_limit=2, purge=1, dead_rejection=1)
    assert await counted(queue) == dict(received=6, in_flight=1, **gone)


@with_redis(nodes=1)
async def test_a_redis_group_counts_what_commands_take_from_it(cluster):
    call = cluster.connect().call
    await call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    for number in range(1, 13):
        await call("XADD", "s", number, "f", "v")
    await call("XREADGROUP", "GROUP", "g", "me", "COUNT", 5, "STREAMS", "s", ">")
    await call("XTRIM", "s", "MAXLEN", 11)
    await call("XACK", "s", "g", 1, 2)
    await call("XTRIM", "s", "MINID", 4)
    await call("XDEL", "s", 11)
    await call("XGROUP", "SETID", "s", "g", 8)
    await call("XGROUP", "DELCONSUMER", "s", "g", "me")
    gone = dict(acknowledged=1, length_limit=1, retention=1, seek=3, cancellation=3)
    assert terms(await account_of(cluster, "s", "g")) == dict(received=12, waiting=3, **gone)
    assert "MAXLEN" in (await traced(cluster, "s", 0)).notes[0]
    assert "a Redis client" in (await traced(cluster, "s", 10)).notes[0]


@pytest.mark.longer
@pytest.mark.parametrize("loses_state", [False, True])
@with_redis(nodes=1, checkpoint_entries_max=1_000)
async def test_a_salvage_counts_lost_records_or_admits_that_the_counts_are_lost(
    cluster, *, loses_state
):
    queue = await declared(cluster)
    for value in numbers(3):
        await queue.publish(value)
    await checkpoint(cluster)
    kind, at = (b"", 0) if loses_state else (b"e", 1)
    await salvage(cluster, lost=[instance_keys(cluster.nodes[1], "q", kind)[at]])
    left = dict(waiting=3) if loses_state else dict(waiting=2, damage=1)
    assert await counted(queue) == dict(received=3, **left)
    assert (await queue.info()).account.began_late == loses_state


async def use(site, placement, *, outcome="discard"):
    """Leaves a queue and a stream with acknowledged, removed and waiting records."""
    admin = site.client.admin
    await create_queue(site, "t", placement)
    await admin.create_subscription("t", "stream", kind="stream")
    await send(site, "t", range(9))
    await finish(site, "t", 2)
    await finish(site, "t", 1, outcome)
    await admin.seek("t", "stream", 1, allow_data_loss=True)
    await asyncio.sleep(1)
    await admin.delete_records("t", {0: 4})


async def both_accounts(client):
    describe = client.admin.describe_subscription
    queue, stream = [(await describe("t", name)).account for name in ("queue", "stream")]
    assert terms(queue) == dict(received=9, acknowledged=2, rejection=1, purge=1, waiting=5)
    assert terms(stream) == dict(received=9, seek=1, purge=3, waiting=5)
    return queue, stream


@pytest.mark.exhaustive
@PLACEMENTS
@with_backups(nodes=3)
async def test_accounts_survive_a_restore_a_move_a_restart_and_a_failover(scene, *, placement):
    await use(scene, placement)
    before = await both_accounts(scene.client)
    await scene.create()
    async with scene.restored() as client:
        assert await both_accounts(client) == before
    await scene.client.admin.alter_topic("t", placement="dedicated")
    await restart_all(scene.cluster)
    await asyncio.sleep(10)
    await Declared(scene.cluster, "t").leader_node.crash()
    await asyncio.sleep(10)
    assert await both_accounts(scene.client) == before


@pytest.mark.longer
@PLACEMENTS
@with_backups(old_version=features.ACCOUNTS - 1)
async def test_the_accounts_of_an_older_backup_begin_at_its_restore(scene, *, placement):
    await use(scene, placement, outcome="ack")  # This version cannot tell a discard from a failure.
    assert not (await account_of(scene.cluster, "t", "queue")).since_ms
    await scene.create()
    await upgrade(scene.cluster)
    async with scene.restored() as client:
        for name in ("queue", "stream"):
            account = (await client.admin.describe_subscription("t", name)).account
            assert (terms(account), account.began_late) == (dict(received=5, waiting=5), True)


@pytest.mark.longer
@PLACEMENTS
@two_sites(nodes=1)
async def test_a_standby_has_the_accounts_of_its_source(source, standby, *, placement):
    await use(source, placement)
    before = await both_accounts(source.client)
    await standby.mirror()
    await standby.caught_up()
    assert await both_accounts(standby.client) == before
    await standby.promote()
    assert await both_accounts(standby.client) == before


@with_api(nodes=1)
async def test_a_cancellation_is_traced_after_a_seek(cluster):
    await (await declared(cluster)).publish(*numbers(9))
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.cancel_records("q", "queue", [(0, 7)])
        await client.admin.seek("q", "queue", 3, allow_data_loss=True)
    (delivery,) = (await traced(cluster, "q", 7)).subscriptions[0].deliveries
    assert delivery.removal_cause == RemovalCause.CANCELLATION
