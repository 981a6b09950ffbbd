"""Checks MULTI and EXEC."""

import asyncio

from node.protocols.redis import transactions
from tests.simulation.redis.harness import ErrorReply, simulate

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

    simulate(scenario, nodes=1)


def test_a_failed_transaction_acknowledges_and_deletes_nothing():
    async def scenario(cluster):
        client = cluster.connect()
        await deliver(client, 1)
        too_large = ["XADD", "out", "*", "value", bytes(1 << 20)]
        reply = await client.multi(["XACK", "in", "g", 1], ["XDEL", "in", 1], ADD, too_large)
        assert str(reply).startswith("EXECABORT Transaction discarded because of: the entry has")
        *lengths, pending = await client.pipeline(
            ["XLEN", "in"], ["XLEN", "out"], ["XPENDING", "in", "g"]
        )
        assert (lengths, pending[0]) == ([1, 0], 1)

    simulate(scenario, nodes=1)


def test_one_of_several_transactions_acknowledges_an_entry():
    async def scenario(cluster):
        clients = [cluster.connect(n) for n in (1, 2, 3)]
        await deliver(clients[0], 3)
        await clients[0].call(*ADD)
        for entry in (1, 2, 3):
            replies = await asyncio.gather(
                *(client.multi(ADD, ["XACK", "in", "g", entry]) for client in clients)
            )
            assert sorted(reply[1] for reply in replies) == [0, 0, 1]
        assert await clients[0].call("XLEN", "out") == 10

    simulate(scenario)
