"""The commands that change settings preview what they delete, on a real node."""

from __future__ import annotations

import asyncio
import os
import pty
import shlex
import sys

import pytest

import quorumq as library
from node.cli.framework import failures
from quorumq.v1.records_pb2 import Record
from tests.integration.command import quorumq

pytestmark = pytest.mark.longer


async def at_a_terminal(cluster, line, answer):
    """Returns the exit code, and what the command has written to standard error."""
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, answer)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "node", "--server", cluster.servers, *shlex.split(line)),
            stdin=terminal,
            stderr=asyncio.subprocess.PIPE,
        )
        _, text = await process.communicate()
    finally:
        os.close(keyboard)
        os.close(terminal)
    return process.returncode, text.decode()


async def test_a_person_is_asked_and_a_script_needs_yes(single_node):
    async def run(line):
        return await quorumq(single_node, *shlex.split(line))

    async with library.connect(single_node.servers) as client:
        await client.routing.declare_queue("slip")
        await client.admin.create_topic("slip-log")
        for _ in range(3):
            await client.send("slip", b"job")
            await client.send("slip-log", b"value", key=b"key")

        async def is_compacted():
            return (await client.admin.describe_topic("slip-log")).topic.config.compaction

        compact = "topic alter slip-log --compaction"
        select = "subscription alter slip --selector 'region = 1'"
        limit = "queue create slip --policy length_max=1"
        for line, count in (compact, 2), (select, 3), (limit, 2):
            tried = (await run(f"{line} --dry-run -o json")).json
            assert (tried["dry_run"], tried["impact"]["deleted_messages"]) == (True, count)
        code, text = await at_a_terminal(single_node, compact, b"n\n")
        assert code != failures.OK
        assert "this change deletes 2 messages" in text
        assert text.endswith("Nothing was changed.\n")
        assert not await is_compacted()
        assert (await client.routing.get_queue("slip")).ready_messages == 3

        harmless = "topic alter slip-log --retention 7d"
        assert "deletes no messages" in (await run(f"{harmless} --dry-run")).out
        assert await at_a_terminal(single_node, harmless, b"n\n") == (failures.OK, "")

        for line in compact, limit:
            refused = await run(line)
            assert refused.code == failures.USAGE
            assert "this change deletes 2 messages" in refused.err
            scripted = await run(f"{line} --yes -o json")
            assert scripted.json
            assert "warning: this change deletes 2 messages" in scripted.err
        assert await is_compacted()


async def test_a_seek_and_a_purge_say_how_many(single_node):
    async def run(line):
        return await quorumq(single_node, *shlex.split(line))

    async with library.connect(single_node.servers) as client:
        await client.routing.declare_queue("counted")
        for delay_ms in (0, 0, 600_000):
            record = Record(value=b"job", subject="counted", delay_ms=delay_ms)
            await client.routing.publish_many("", [record])
        refused = await run("subscription seek counted queue latest")
        assert refused.code == failures.USAGE
        assert "this seek skips 3 messages" in refused.err
        for line in (
            "queue delete counted",
            "topic delete counted",
            "topic purge counted",
            "subscription delete counted queue",
        ):
            code, text = await at_a_terminal(single_node, line, b"n\n")
            assert code != failures.OK
            assert "This deletes 3 messages" in text
            refused = await run(line)
            assert refused.code == failures.USAGE
            assert "needs --yes. This deletes 3 messages" in refused.err
        code, text = await at_a_terminal(single_node, "queue purge counted", b"y\n")
        assert (code, "This deletes 3 messages" in text) == (failures.OK, True)
        assert (await client.routing.get_queue("counted")).account.waiting == 0


async def test_a_deletion_with_yes_says_how_many(single_node):
    async with library.connect(single_node.servers) as client:
        await client.admin.create_topic("told")
        await client.admin.create_subscription("told", "s", kind="queue")
        await client.send("told", b"job")
    for line in ("subscription delete told s --yes", "topic delete told --yes"):
        deleted = await quorumq(single_node, *line.split())
        assert (deleted.code, deleted.out) == (failures.OK, "")
        assert "this deletes 1 message (in " in deleted.err


async def test_a_new_selector_says_that_accepted_messages_stay(single_node):
    async def alter(selector, *flags):
        line = "subscription", "alter", "regions", "s", "--selector", selector
        return await quorumq(single_node, *line, *flags)

    async with library.connect(single_node.servers) as client:
        await client.admin.create_topic("regions")
        await client.admin.create_subscription("regions", "s", kind="queue")
        for region in "eu", "us":
            await client.send("regions", b"job", headers={"region": region})
        tried = await alter("region = 'eu'", "--dry-run")
        assert "deletes 1 message" in tried.out
        assert not tried.err
        assert not (await alter("region IN ('eu', 'us')")).err
        async with asyncio.timeout(30):
            while "deletes no" not in (tried := await alter("region = 'eu'", "--dry-run")).out:
                pass
        assert "still delivered" in tried.err
        assert "still delivered" in (await alter("region = 'eu'")).err
        assert len(await client.pull("regions", "s", 5, wait_ms=5_000)) == 2


async def test_the_dry_run_of_a_refused_declaration_fails_alike(single_node):
    async def create(line):
        return await quorumq(single_node, "queue", "create", *shlex.split(line))

    assert (await create("declared --dry-run")).code == failures.OK
    assert (await create("declared")).code == failures.OK
    assert (await create("declared --policy length_max=1 --dry-run")).code == failures.OK
    for line in (
        "declared --length-max 5",
        "declared --partitions 2",
        "undeclared --replication-factor 3",
        "undeclared --stream --length-max 5",
        "undeclared --policy durable=true",
        "''",
    ):
        tried = await create(f"{line} --dry-run")
        made = await create(line)
        assert made.code != failures.OK, line
        assert (tried.code, tried.out, tried.err) == (made.code, "", made.err), line
