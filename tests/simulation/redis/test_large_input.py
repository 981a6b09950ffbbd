"""Checks that large commands work, and that they leave the event loop to other clients."""

import asyncio
from hashlib import blake2b
from unittest.mock import Mock

import pytest

from node.base.rpc.call import HOLD_S
from node.base.work.steps import completed
from node.delivery.redis_groups import proposer
from node.log.redis_streams import index
from node.partition.redis_streams.ids import pack_ranges
from node.protocols.redis.entry_fields import fitting_record
from node.protocols.redis.entry_options import parse_xadd
from node.protocols.redis.entry_replies import entry_replies
from node.protocols.redis.handlers import OPTIONS_MAX
from node.protocols.redis.parser import CommandParser
from node.protocols.redis.replies import encoding
from node.store.metadata.partition_router import propose
from node.v1.entries_pb2 import EntryPage
from tests import work_clock
from tests.conformance.delivery_backends import ClusterBackend
from tests.integration.backups import values
from tests.simulation.redis.harness import decode_reply, encode_command, with_redis


@pytest.fixture(autouse=True)
def _costly_steps(monkeypatch):
    work_clock.slow_down(monkeypatch)


@with_redis(nodes=1)
async def test_an_entry_that_would_be_too_large_as_json_is_stored_as_headers(cluster):
    client, silence = cluster.connect(), bytes(900)
    async with await ClusterBackend(cluster).connect() as native:
        await native.admin.create_topic("s", record_bytes_max=1_000)
        add = ["XADD", "s", "*", "data", silence]
        await client.pipeline(["XADD", "s", "*", "data", b"\0"], add, add, add)
        await client.multi(add, ["XADD", "s", "IDMPAUTO", "p", *add[2:]])
        assert "the entry has" in str(await client.send(*add, "more", silence))
        stored = [fields for _, fields in await client.call("XRANGE", "s", "-", "+")]
        assert stored == [[b"data", b"\0"], *[[b"data", silence]] * 5]
        assert await values(native, "s") == [b'{"data":"\\u0000"}', *[b""] * 5]


@pytest.mark.longer
@pytest.mark.parametrize(
    "data",
    [
        b"\n" * 40_000,
        b"*0\r\n" * 40_000,
        encode_command(*[""] * 40_000),
        (b"a " * 9_000 + b"\n") * 5,
    ],
    ids=["empty lines", "empty commands", "arguments", "inline words"],
)
def test_the_parser_takes_several_turns_for_much_input(data):
    parser, turns = CommandParser(), 0
    parser.feed(data)
    while parser.parse(is_trusted=True) or parser.has_used_turn:
        parser.ready.clear()
        if parser.has_used_turn:
            parser.begin_turn()
            turns += 1
    assert (turns >= 4, parser.size) == (True, 0)


@pytest.mark.longer
@pytest.mark.parametrize("field", [b"text", b"\n", b"\xff"])
def test_many_fields_are_converted_in_many_steps(field):
    fields = [field] * 20_000
    record = completed(fitting_record(fields, 1 << 20))
    page = EntryPage(records=[record], id_runs=pack_ranges([1]))
    for steps in fitting_record(fields, 1 << 20), entry_replies(page), encoding([fields], 2):
        assert len(list(steps)) >= 5
    (reply,) = completed(entry_replies(page))
    assert decode_reply(reply)[0] == [b"0-1", fields]


def test_idmpauto_identifies_many_fields_by_their_sorted_pairs():
    pairs = [(b"%d" % (number * 7 % 3_000), b"v") for number in range(3_000)]
    args = [b"s", b"IDMPAUTO", b"p", b"*", *(field for pair in pairs for field in pair)]
    content = b"".join(b"%d,1,%bv" % (len(name), name) for name, _ in sorted(pairs))
    operand = completed(parse_xadd(args).completed(1 << 20)).operand
    assert operand[16:] == blake2b(content, digest_size=16).digest()


@pytest.mark.longer
@with_redis(nodes=1)
async def test_options_are_limited_and_ids_are_not(cluster):
    client, many = cluster.connect(), OPTIONS_MAX + 1
    await client.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
    for command in (
        ["XADD", "s", *["NOMKSTREAM"] * many, "*", "f", "v"],
        ["XCLAIM", "s", "g", "c", 0, 1, *["FORCE"] * many],
        ["XNACK", "s", "g", "FAIL", *["FORCE"] * many, "IDS", 1, 1],
        ["XRANGE", "s", "-", "+", *["COUNT", 1] * many],
    ):
        assert "arguments besides" in str(await client.send(*command))
    assert await client.call("XDELEX", "s", "IDS", many, *range(many)) == [-1] * many


@pytest.mark.longer
@with_redis(nodes=1)
async def test_a_transaction_acknowledges_thousands_of_scattered_entries(cluster):
    client, count = cluster.connect(), 4_200
    await client.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
    await client.pipeline(*[["XADD", "s", "*", "f", "v"]] * count)
    ((_, entries),) = await client.call("XREADGROUP", "GROUP", "g", "a", "STREAMS", "s", ">")
    ids = [entry_id for entry_id, _ in entries]
    await client.call("XCLAIM", "s", "g", "b", 0, *ids[1::4], "JUSTID")
    assert await client.multi(["XACK", "s", "g", *ids[::2], ids[0]]) == [count // 2]
    assert await client.call("XGROUP", "DELCONSUMER", "s", "g", "a") == count // 4
    pending = await client.call("XPENDING", "s", "g", "-", "+", count)
    assert [row[:2] for row in pending] == [[one, b"b"] for one in ids[1::4]]
    assert await client.call("XTRIM", "s", "MAXLEN", 0, "ACKED") == count * 3 // 4
    await client.call("XDEL", "s", ids[5])
    await client.call("XTRIM", "s", "MINID", ids[2_000], "DELREF")
    pending = await client.call("XPENDING", "s", "g", "-", "+", count)
    assert [row[0] for row in pending] == [ids[5], *ids[2_001::4]]


@pytest.mark.longer
@with_redis(nodes=1)
async def test_large_entries_and_replies_wait_for_a_reservation(cluster):
    client, server = cluster.connect(), cluster.nodes[1].redis
    async with await ClusterBackend(cluster).connect() as native:
        await native.admin.create_topic("s", record_bytes_max=4 << 20, batch_bytes_max=4 << 20)
    large, medium = [b"1-0", [b"value", bytes(3 << 20)]], [b"2-0", [b"value", bytes(300_000)]]
    await client.pipeline(*(["XADD", "s", one[0], *one[1]] for one in (large, medium)))
    await client.pipeline(*(["XGROUP", "CREATE", "s", name, 0] for name in "gh"))
    expected = {
        "XRANGE s 1 1": [large],
        "XRANGE s 2 2": [medium],
        "XREAD COUNT 2 BLOCK 0 STREAMS s 0": [[b"s", [large, medium]]],
        "XREADGROUP GROUP g a COUNT 2 STREAMS s >": [[b"s", [large, medium]]],
        "XCLAIM s h a 0 2 FORCE": [medium],
    }
    info = await client.call("XINFO", "STREAM", "s")
    assert info[-4:] == [b"first-entry", large, b"last-entry", medium]
    reserved, user = server.budget.inflations.reserved, next(iter(server.connections)).account
    async with reserved(user), reserved(user):
        replies = [cluster.connect().send(*line.split()) for line in expected]
        replies.append(cluster.connect().send("XADD", "s", 3, *large[1]))
        (gone := cluster.connect()).send("XREAD", "BLOCK", 0, "STREAMS", "s", 0)
        await asyncio.sleep(20)
        gone.close()
        assert await client.call("XLEN", "s") == 2
        assert not any(reply.done() for reply in replies)
    assert await asyncio.gather(*replies) == [*expected.values(), b"3-0"]
    async with asyncio.timeout(1), reserved(user), reserved(user):
        pass


@pytest.mark.longer
def test_a_command_in_many_steps_may_outlast_the_deadline_of_one(monkeypatch):
    async def slow_propose(*arguments):
        await asyncio.sleep(2)
        return await propose(*arguments)

    monkeypatch.setattr(proposer, "propose", slow_propose)
    monkeypatch.setattr(proposer, "STEP_ENTRIES_MAX", 1)

    async def scenario(cluster):
        client = cluster.connect()
        await client.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
        assert await client.call("XACK", "s", "g", *range(int(HOLD_S))) == 0

    with_redis.run(scenario, nodes=1)


def test_ids_that_a_batch_lacks_cost_no_search_of_their_own(monkeypatch):
    monkeypatch.setattr(index, "offset_after", search := Mock(wraps=index.offset_after))

    async def scenario(cluster):
        client = cluster.connect()
        await client.multi(*(["XADD", "s", n, "f", "v"] for n in range(2, 101, 2)))
        assert await client.call("XDEL", "s", *range(10, 60)) == 25
        assert await client.call("XDEL", "s", *range(1, 101)) == 25
        assert search.call_count == 2

    with_redis.run(scenario, nodes=1)


@pytest.mark.longer
@with_redis(nodes=1)
async def test_escaping_does_not_put_an_entry_beyond_the_reach_of_native_readers(cluster):
    await cluster.connect().call("XADD", "s", "*", "data", bytes(900_000))
    async with await ClusterBackend(cluster).connect() as native:
        assert await values(native, "s") == [b""]
