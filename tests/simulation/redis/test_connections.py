"""Checks the order of commands, the end of connections and the memory that a client can hold."""

import asyncio
import logging
from random import Random

import pytest

from node.protocols.redis import connection, pipelined_adds
from node.protocols.redis.server import COMMANDS
from tests.fuzz.redis import SCRIPTS
from tests.simulation.redis.harness import ErrorReply, encode_command, with_redis


@pytest.mark.longer
@with_redis
async def test_pipelined_writes_overlap_and_a_read_waits_for_them(cluster):
    client, now = cluster.connect(2), asyncio.get_running_loop().time
    await client.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    began = now()
    await client.call("XADD", "s", "1", "f", "v")
    one_s, began = now() - began, now()
    adds = [["XADD", "s", n, "f", "v"] for n in range(2, 202)]
    bad = ["XADD", "s", "x", "f", "v"]
    replies = await client.pipeline(*adds[:100], bad, *adds[100:], ["XLEN", "s"])
    assert isinstance(replies.pop(100), ErrorReply)
    assert replies == [*(b"%d-0" % n for n in range(2, 202)), 201]
    await client.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "s", ">")
    acks = [["XACK", "s", "g", n] for n in (*range(1, 101), "100-0")]
    *counts, pending = await client.pipeline(*acks, ["XPENDING", "s", "g"])
    assert (counts, pending[0]) == ([1] * 100 + [0], 101)
    assert now() - began < 30 * one_s


def test_each_xadd_of_a_run_has_its_own_reply_and_entry(monkeypatch):
    monkeypatch.setattr(pipelined_adds, "ADDS_IN_FLIGHT_MAX", 150)

    async def scenario(cluster):
        client = cluster.connect()
        for key in "st":
            await client.call("XADD", key, "1", "n", "first")
        adds = [["XADD", "t" if n % 90 == 7 else "s", "*", "n", n] for n in range(400)]
        replies = await client.pipeline(*adds[:50], ["XADD", "s", "*", "n", 1, "odd"], *adds[50:])
        assert isinstance(replies.pop(50), ErrorReply)
        for key in "st":
            sent = zip(replies, adds, strict=True)
            expected = [[reply, [b"n", b"%d" % add[4]]] for reply, add in sent if add[1] == key]
            assert await client.call("XRANGE", key, "2", "+") == expected
        assert cluster.nodes[1].redis.counted.requests["XADD"] == 403

        highest = (1 << 64) - 1
        await client.call("XADD", "s", f"{highest - 1}-{highest - 1}", "n", 1)
        assert await client.pipeline(*adds[:3]) == [
            b"%d-%d" % pair for pair in ((highest - 1, highest), (highest, 0), (highest, 1))
        ]
        await client.call("XADD", "s", f"{highest}-{highest - 1}", "n", 1)
        last, *refused = await client.pipeline(*adds[:3])
        assert last == b"%d-%d" % (highest, highest)
        assert ["exhausted" in str(one) for one in refused] == [True, True]

    with_redis.run(scenario, nodes=1)


@with_redis(nodes=1)
async def test_the_versions_of_the_protocol_differ_in_nulls_and_maps(cluster):
    client = cluster.connect()
    script = b"XREAD STREAMS s 0\nCLIENT GETNAME\nCONFIG GET save\n"
    client.write(script)
    await cluster.until(lambda: client.received.endswith(b"$0\r\n\r\n"), "the replies")
    assert (await client.call("HELLO", 3))[b"proto"] == 3
    client.write(script)
    client.close()  # The replies still arrive.
    await cluster.until(lambda: client.is_closed, "the end")
    save = b"$4\r\nsave\r\n$0\r\n\r\n"
    assert client.received == b"*-1\r\n$-1\r\n*2\r\n" + save + b"_\r\n_\r\n%1\r\n" + save
    other = cluster.connect()
    assert await other.pipeline(["SET", "a", 1], ["no", b"\xff\n"], ["XINFO", "x"], ["XLEN"]) == [
        ErrorReply("ERR unsupported command 'SET': quorumq stores only streams, not strings"),
        ErrorReply("ERR unknown command 'no', with args beginning with: '\udcff ' "),
        ErrorReply("ERR unknown subcommand 'x'. Try XINFO HELP."),
        ErrorReply("ERR wrong number of arguments for 'xlen' command"),
    ]


@with_redis(nodes=1)
async def test_connections_end_without_harm_to_others(cluster):
    other, server = cluster.connect(), cluster.nodes[1].redis
    add = encode_command("XADD", "s", "*", "f", "v")
    await other.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    blocked, malformed, web, hasty = clients = [cluster.connect() for _ in range(4)]
    blocked.send("XREADGROUP", "GROUP", "g", "c", "BLOCK", 0, "STREAMS", "s", ">")
    await asyncio.sleep(1)
    assert b"blocked_clients:1" in await other.call("INFO", "clients")
    blocked.close()
    await cluster.until(lambda: blocked.is_closed, "the end of the blocked read")
    malformed.write(add + b"*1\r\n:1\r\n" + add)
    web.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" + add)
    hasty.socket.deliver(add * 3)
    hasty.socket.abort()
    await cluster.until(lambda: len(server.connections) == 1, "the ends")
    assert all(client.is_closed for client in clients)
    assert malformed.received.endswith(b"\r\n-ERR Protocol error: expected '$', got ':'\r\n")
    assert await other.call("XLEN", "s") == 4
    assert (await other.call("XPENDING", "s", "g"))[0] == server.budget.receiving.total == 0
    waiting = other.send("XREAD", "BLOCK", 0, "STREAMS", "s", "$")
    await asyncio.sleep(1)
    server.shut_down(1.0)
    with pytest.raises(ConnectionError):
        await waiting


@pytest.mark.longer
def test_a_client_that_does_not_read_is_no_longer_served(monkeypatch):
    monkeypatch.setattr(connection, "UNREAD_BYTES_MAX", 1 << 20)

    async def scenario(cluster):
        client, value = cluster.connect(), bytes(50_000)
        await client.call("XADD", "s", "1", "value", value)
        client.stop_reading()
        commands = [["XRANGE", "s", "-", "+"], ["ECHO", value]] * 40
        replies = [client.send(*command) for command in commands]
        await asyncio.sleep(10)
        assert 1 << 20 <= len(client.socket.unread) < (1 << 20) + 60_000
        assert client.socket.is_paused
        assert await cluster.connect().call("XLEN", "s") == 1
        client.resume_reading()
        assert await asyncio.gather(*replies) == [[[b"1-0", [b"value", value]]], value] * 40

    with_redis.run(scenario, nodes=1)


@pytest.mark.exhaustive
@with_redis(nodes=1)
async def test_large_reads_of_many_clients_take_turns(cluster):
    client, budget = cluster.connect(), cluster.nodes[1].redis.budget
    await client.pipeline(*[["XADD", "s", "*", "value", bytes(1_000_000)]] * 16)
    readers = [cluster.connect() for _ in range(10)]
    for reader in readers:
        reader.stop_reading()
        reader.send("XRANGE", "s", "-", "+")
    await asyncio.sleep(2)
    assert 96 << 20 <= budget.sending.total <= 128 << 20
    assert not any(reader.is_closed for reader in readers)
    assert await client.call("XLEN", "s") == 16


@pytest.mark.exhaustive
def test_mangled_commands_meet_no_bug(caplog):
    scripts = ";".join(SCRIPTS) + (
        "; XADD a * f v; XGROUP CREATE a g 0 MKSTREAM ENTRIESREAD 1; XINFO STREAM a FULL COUNT 1"
        "; XREADGROUP GROUP g c COUNT 1 CLAIM 0 STREAMS a >; XPENDING a g IDLE 0 - + 5 c"
        "; XCLAIM a g d 0 1-1 IDLE 1 TIME 1 RETRYCOUNT 1 FORCE LASTID 1"
        "; XAUTOCLAIM a g d 0 0 COUNT 1"
        "; XSETID a 9 ENTRIESADDED 9 MAXDELETEDID 1; XNACK a g FAIL IDS 1 1-1; XGROUP SETID a g 0"
        "; XACKDEL a g ACKED IDS 1 1; XCFGSET a IDMP-DURATION 5; XADD a IDMP p i * f v"
    )
    commands = [line.split() for line in scripts.split(";") if "BLOCK" not in line]
    commands = [command for command in commands if command != ["QUIT"]]
    odd = [b"", b"\xff\0", -1, 0, 2**32, 2**63 - 1, -(2**63), 2**64 - 1, "9" * 5_000, "+", "a#0"]

    async def scenario(cluster):
        client, random = cluster.connect(), Random(1)
        for _ in range(2_500):
            command = list(random.choice(commands))
            at = random.randint(1, len(command))
            command[at : at + random.randint(0, 1)] = random.sample(odd, random.randint(0, 1))
            await client.send(*command)
        for name in [name for name in COMMANDS if name != b"QUIT"]:
            for count in range(8):
                await client.pipeline(["RESET"], [name, *["a"] * count])

    with_redis.run(scenario, nodes=1)
    assert [one.exc_text for one in caplog.records if one.levelno >= logging.ERROR] == []
