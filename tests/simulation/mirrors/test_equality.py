"""Compares the state of every replica of a standby with that of its source."""

import asyncio
from contextlib import suppress

import pytest

from node.messaging.mirrors.run import MirrorRun
from quorumq import RecordOptions
from tests.simulation.mirrors.copies import compare, restart
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, finish, send, values
from tests.simulation.mirrors.test_dependencies import lose_rows


async def work(source, first):
    """Leaves one job unfinished, so that the finished ones become a hole."""
    await source.client.send("jobs", b"later", options=RecordOptions(delay_ms=3_600_000))
    for _ in range(3):
        await source.client.send("jobs", bytes(400_000))
    await send(source, "jobs", range(first, first + 2))
    await finish(source, "jobs", 1, "release")
    await finish(source, "jobs", 5)
    for number in range(3):
        await source.client.send("table", b"%d" % number, key=b"key")
    with suppress(KeyError):
        async with source.client.transaction() as transaction:
            transaction.send("table", b"aborted", key=b"key")
            await transaction.flush()
            raise KeyError
    await source.client.send("table", b"last", key=b"other")
    await asyncio.sleep(12)


@PLACEMENTS
@pytest.mark.exhaustive
@two_sites(nodes=(1, 3))
async def test_holes_and_aborts_arrive_by_streaming_and_by_copy(source, standby, *, placement):
    admin = source.client.admin
    await admin.create_topic("jobs", placement=placement, retention_consumed=True)
    await admin.create_subscription("jobs", "queue", kind="queue", start="earliest")
    await admin.create_topic("table", placement=placement, compaction=placement != "shared")
    await work(source, 0)
    await standby.mirror()
    await standby.caught_up()
    await work(source, 10)
    await compare(source, standby, "jobs", "table")
    standby.link.cut()
    await standby.cluster.nodes[3].crash()
    await work(source, 20)
    await send(source, "jobs", range(100, 220))
    standby.link.heal()
    await standby.caught_up()
    standby.cluster.nodes[3].start()
    await asyncio.sleep(5)
    await restart(standby)
    await compare(source, standby, "jobs", "table")
    assert len(standby.machine("jobs").holes) > 1
    await standby.promote()
    await restart(standby)
    assert len(await standby.drain("jobs")) == 120


@two_sites(nodes=1)
async def test_a_blocked_group_read_is_repeated_although_the_indexes_differ(source, standby):
    writer, reader = source.cluster.connect(), source.cluster.connect()
    await writer.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    for _ in range(10):
        await writer.call("XADD", "s", "*", "f", "v")
        await reader.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "s", ">")
    await standby.mirror()
    await standby.caught_up()
    read = reader.send("XREADGROUP", "GROUP", "g", "c", "BLOCK", 0, "STREAMS", "s", ">")
    await asyncio.sleep(0.1)
    entry_id = await writer.call("XADD", "s", "*", "f", "w")
    await read
    await writer.call("XTRIM", "s", "MAXLEN", 5)
    await writer.call("XDEL", "s", entry_id)
    await writer.call("EXPIRE", "s", 1_000)
    await compare(source, standby, "s")
    assert standby.machine("s").applied_index != source.machine("s").applied_index


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_topic_that_the_source_has_filled_from_elsewhere_is_copied(first, second):
    await create_queue(second, "own", "shared")
    await create_queue(first, "jobs", "shared")
    await send(first, "jobs", range(3))
    await first.mirror("back")
    await first.caught_up("back")
    first.link.cut()
    await second.mirror()
    await second.caught_up()
    await second.promote(force=True)
    await first.client.admin.delete_topic("jobs")
    first.link.heal()
    await first.until(lambda one: one.topics == 2 and not one.lag_ms, "back")
    await first.caught_up("back")
    assert len(await first.read("jobs")) == 3


@PLACEMENTS
@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_forced_promotion_during_a_copy_keeps_the_state_from_before(
    source, standby, *, placement
):
    await create_queue(source, "jobs", placement)
    await send(source, "jobs", range(3))
    await finish(source, "jobs", 1)
    await standby.mirror(bytes_per_s=500_000)
    await standby.caught_up()
    standby.link.cut()
    for _ in range(8):
        await source.client.send("jobs", bytes(400_000))
    await send(source, "jobs", range(3, 120))
    standby.link.heal()
    await standby.cluster.until(lambda: standby.machine("jobs").next_offset > 3, "a copy")
    assert standby.machine("jobs").mirror.copy_index
    assert not (await standby.promote(force=True)).promotion.complete_until_ms
    assert [value for _, _, value in await standby.read("jobs")] == values(range(3))
    await restart(standby)
    await send(standby, "jobs", [3])
    assert await standby.drain("jobs") == values(range(1, 4))


@pytest.mark.longer
@two_sites(nodes=1)
async def test_renamed_streams_follow_their_names_and_miss_no_entry(source, standby):
    old, new = source.cluster.connect(), standby.cluster.connect()
    for key in "in-a", "in-b", "in-c":
        await old.call("XADD", key, "1-1", "key", key)
    await standby.mirror(pattern="in-")
    await standby.caught_up()
    standby.link.cut()
    for names in ("in-a", "in-t"), ("in-b", "in-a"), ("in-t", "in-b"), ("in-c", "out"):
        await old.call("RENAME", *names)
    await old.call("XADD", "out", "2-1", "key", "out")
    with pytest.MonkeyPatch.context() as patch:  # The log passes while it has that name.
        patch.setattr(MirrorRun, "copy_rows", lose_rows)
        standby.link.heal()
        await asyncio.sleep(6)
        await old.call("RENAME", "out", "in-c")
    await standby.promote()
    for key in "in-a", "in-b", "in-c":
        entries = await old.call("XRANGE", key, "-", "+")
        assert await new.call("XRANGE", key, "-", "+") == entries
