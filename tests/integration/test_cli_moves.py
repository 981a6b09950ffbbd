"""`quorumq record move`, `record replace`, and the bodies of `quorumq dlq` against a real node."""

import pytest

from node.cli.framework import failures
from quorumq import connect
from tests.integration.command import quorumq
from tests.integration.watching import until_none
from tests.simulation.consume.move_harness import backlog

pytestmark = pytest.mark.longer


async def test_a_waiting_record_is_corrected_and_others_are_moved(single_node, topic):
    async with connect(single_node.servers) as client:
        slow = f"{topic}.slow"
        for name in topic, slow:
            await client.routing.declare_queue(name)
        for number in range(4):
            await client.send(topic, b'{"id":%d}' % number)
        replace = ("record", "replace", topic, "queue", "0:1", "--value-file", "-")
        endless = await quorumq(single_node, *replace[:-1], "/dev/zero")
        assert (endless.code, "more than 65536 bytes" in endless.err) == (failures.USAGE, True)
        for body, code in (b"", failures.USAGE), (b"[]", failures.OK), (b"{}", failures.NOT_FOUND):
            assert (await quorumq(single_node, *replace, given=body)).code == code
        move = ("-o", "json", "record", "move", topic, "queue", "--to", slow, "queue")
        assert (await quorumq(single_node, *move)).code == failures.USAGE
        for chosen in ("--filter", "body.id == 3"), ("0:2",), ("--count", "1"), ("--all",):
            assert (await quorumq(single_node, *move, *chosen)).json["steps_done"] == 1
        assert await backlog(client, slow) == [b'{"id":3}', b'{"id":2}', b'{"id":0}', b"[]"]


async def test_a_queue_needs_only_its_name_and_a_result_takes_one_line(single_node, topic):
    async def record(*words, given=b""):
        return await quorumq(single_node, "record", *words, given=given)

    async with connect(single_node.servers) as client:
        slow = f"{topic}.slow"
        for name in topic, slow:
            await client.routing.declare_queue(name)
        for number in range(4):
            await client.send(topic, b"%d" % number)
        assert (await record("get", topic, "0:1", "--value")).out == "1"
        replace = ("replace", topic, "0:1", "--value-file", "-")
        assert (await record(*replace, "0:2", given=b"new")).code == failures.USAGE
        replaced = await record(*replace, given=b"new")
        assert replaced.out == f"replaced 0:1 by a corrected copy at the end of queue {topic}\n"
        repeated = await record(*replace, given=b"new")
        assert (repeated.code, repeated.out) == (failures.NOT_FOUND, "")
        move = ("move", topic, "0:0", "0:2", "--to", slow, "queue")
        counted = await record(*move, "--dry-run")
        assert counted.out == f"dry run: would move 2 records to queue {slow}\n"
        assert (await record(*move)).out == f"moved 2 records to queue {slow}\n"
        assert (await record("cancel", topic, "0:3")).code == failures.OK
        assert await backlog(client, topic) == [b"new"]
        assert await backlog(client, slow) == [b"0", b"2"]


async def test_a_dead_letter_is_shown_as_text_and_corrected(single_node, topic):
    async with connect(single_node.servers) as client:
        await client.routing.declare_queue(topic)
        await client.send(topic, b"[red]wrong\x1b[2J")
        (pulled,) = await client.pull(topic, "queue", wait_ms=20_000)
        await client.settle([pulled.receipt], "dead_letter")

        async def is_in_transit():
            return not (await client.routing.get_queue(topic)).account.kept_dead_letters

        await until_none(is_in_transit)
        assert "wrong" not in (await quorumq(single_node, "dlq", "list", topic)).out
        listed = await quorumq(single_node, "dlq", "list", topic, "--bodies")
        assert r"[red]wrong\u001b[2J" in listed.out
        redrive = ("dlq", "redrive", topic, "--value-file", "-")
        assert (await quorumq(single_node, *redrive, given=b"new")).code == failures.USAGE
        corrected = await quorumq(single_node, *redrive, "--record", "0:0", given=b"new")
        assert corrected.code == failures.OK
        assert await backlog(client, topic) == [b"new"]
