"""Checks MULTI and EXEC."""

import asyncio

import pytest

from node.protocols.redis import transactions
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.redis.harness import ErrorReply, with_redis

ADD = ("XADD", "out", "*", "f", "v")


async def deliver(client, count):
    await client.call("XGROUP", "CREATE", "in", "g", "$", "MKSTREAM")
    await client.pipeline(*(["XADD", "in", n + 1, "f", "v"] for n in range(count)))
    await client.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "in", ">")


def test_exec_replies_as_if_its_commands_ran_in_order(monkeypatch):
    monkeypatch.setattr(transactions, "QUEUED_COMMANDS_MAX", 10)

    async def scenario(cluster):
        client = cluster.connect()
        await deliver(client, 2)
        script = (
            "XADD out 1 f v; XACK in g 1; XLEN out; XADD out 1 f v; XADD out 2 f v; XACK in g 1 2;"
            " XREAD BLOCK 0 STREAMS out $; SELECT 1; XADD out 1 f v"
        )
        replies = await client.multi(*(line.split() for line in script.split(";")))
        assert isinstance(replies.pop(3), ErrorReply)
        assert replies == [b"1-0", 1, 1, b"2-0", 1, None, "OK", b"1-0"]
        aborted = ErrorReply("EXECABORT Transaction discarded because of previous errors.")
        assert await client.multi(ADD, ["XLEN"]) == await client.multi(*[ADD] * 11) == aborted
        *_, again, watch, length = await client.pipeline(
            ["MULTI"], ADD, ["DISCARD"], ["EXEC"], ["WATCH", "out"], ["XLEN", "out"]
        )
        assert (again, length) == (ErrorReply("ERR EXEC without MULTI"), 1)
        assert str(watch).startswith("ERR unsupported command 'WATCH'")
        assert cluster.nodes[1].redis.budget.receiving.total == 0

    with_redis.run(scenario, nodes=1)


@with_redis(nodes=1)
async def test_a_failed_transaction_acknowledges_and_deletes_nothing(cluster):
    client = cluster.connect()
    await deliver(client, 1)
    too_large = ["XADD", "out", "*", "value", bytes(16 << 20)]
    reply = await client.multi(["XACK", "in", "g", 1], ["XDEL", "in", 1], ADD, too_large)
    assert str(reply).startswith("EXECABORT Transaction discarded because of: the entry has")
    *lengths, pending = await client.pipeline(
        ["XLEN", "in"], ["XLEN", "out"], ["XPENDING", "in", "g"]
    )
    assert (lengths, pending[0]) == ([1, 0], 1)


@pytest.mark.longer
@with_redis
async def test_one_of_several_transactions_acknowledges_an_entry(cluster):
    clients = [cluster.connect(n) for n in (1, 2, 3)]
    await deliver(clients[0], 3)
    await clients[0].call(*ADD)
    for entry in (1, 2, 3):
        replies = await asyncio.gather(
            *(client.multi(ADD, ["XACK", "in", "g", entry]) for client in clients)
        )
        assert sorted(reply[1] for reply in replies) == [0, 0, 1]
    assert await clients[0].call("XLEN", "out") == 10


@pytest.mark.longer
def test_an_exec_that_loses_an_input_to_another_client_still_stores_its_output():
    async def scenario(cluster):
        worker, other = cluster.connect(), cluster.connect()
        await deliver(worker, 20)
        await worker.call("XADD", "out", "0-1", "f", "v")
        for job in range(1, 11):
            ack = ["XACK", "in", "g", 2 * job]
            exec_ = worker.multi(["XADD", "out", job, "f", "v"], [*ack, 2 * job - 1])
            (added, count), taken = await asyncio.gather(exec_, other.call(*ack))
            assert (added, count + taken) == (b"%d-0" % job, 2)
        assert await worker.call("XLEN", "out") == 11

    with_redis.run(scenario, nodes=1)


@pytest.mark.longer
@pytest.mark.parametrize("how", [["7"], ["7-*"], ["IDMP", "p", "job", "*"]])
@with_redis(nodes=1)
async def test_a_rolled_back_entry_can_be_added_again(cluster, *, how):
    client, add = cluster.connect(), ["XADD", "out", *how, "f", "v"]
    await deliver(client, 1)
    await client.call("XGROUP", "CREATE", "out", "g", 0, "MKSTREAM")
    async with await ClusterBackend(cluster).connect() as native:
        await native.routing.declare_queue("full", length_max=1, overflow="reject-publish")
    await client.call("XADD", "full", "*", "f", "v")
    failed = await client.multi(add, ["XADD", "full", "*", "f", "v"], ["XACK", "in", "g", 1])
    assert str(failed).startswith("EXECABORT")
    added, acknowledged = await client.multi(add, ["XACK", "in", "g", 1])
    found = await client.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "out", ">")
    assert (found, acknowledged) == ([[b"out", [[added, [b"f", b"v"]]]]], 1)
    (group,) = await client.call("XINFO", "GROUPS", "out")
    assert group[-2:] == [b"lag", 0]


@pytest.mark.longer
@with_redis(nodes=1)
async def test_an_id_that_an_open_transaction_holds_is_refused_only_if_that_commits(cluster):
    client, reader = cluster.connect(), cluster.connect()
    await deliver(client, 1)
    await client.call("XADD", "out", 1, "f", "v")
    async with await ClusterBackend(cluster).connect() as native:
        transaction = await native.transaction().start()
        transaction.send("out", b"its id is the time")
        await transaction.flush()
        reading = reader.send("XREAD", "BLOCK", 0, "STREAMS", "out", "$")
        assert str(await client.send("XADD", "out", 2, "f", "v")).startswith("TRYAGAIN")
        work = ["XADD", "out", 2, "f", "v"], ["XACK", "in", "g", 1]
        assert str(await client.multi(*work)).startswith("EXECABORT")
        waiting = asyncio.ensure_future(client.multi(*work))
        assert not (await asyncio.wait([waiting], timeout=0.5))[0]
        await transaction.abort()
    assert await waiting == [b"2-0", 1]
    assert await reading == [[b"out", [[b"2-0", [b"f", b"v"]]]]]


@pytest.mark.exhaustive
@with_redis
async def test_transactions_that_add_the_same_ids_store_each_once(cluster):
    clients, keys = [cluster.connect(n) for n in (1, 2, 3)], ["a", "b", "c"]
    for key in keys:
        await clients[0].call("XADD", key, "0-1", "f", "v")
    for job in range(1, 5):
        adds = [["XADD", key, job, "f", "v"] for key in keys]
        replies = await asyncio.gather(*(client.multi(*adds) for client in clients))
        assert sorted(reply.count(b"%d-0" % job) for reply in replies) == [0, 0, 3]
