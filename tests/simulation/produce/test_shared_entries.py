"""Tests batches with many dedup ids, which share an entry from machine version 10 on."""

import asyncio

import pytest

from node.partition.dedup import COMMAND_RECORDS_MAX
from node.store.replica import codec
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2
from quorumq.v1.records_pb2 import Record
from tests.simulation.admin_harness import ask
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import declared
from tests.simulation.backup.harness import with_backups
from tests.simulation.compaction.harness import with_compaction
from tests.simulation.produce.harness import GROUP_ID, leading, named, produce, stored, with_leader
from tests.simulation.reading_harness import batch_of, with_topic


async def results(cluster, records, node_id=1, compressed=False):
    batch = batch_of(records, compressed=compressed)
    response = await produce(cluster, node_id, partition=0, batch=batch)
    return [(r.offset, r.duplicate) if not r.error.reason else None for r in response.results]


@pytest.mark.longer
@pytest.mark.parametrize("compressed", [False, True])
def test_repeats_are_skipped_within_one_entry(compressed):
    async def scenario(cluster):
        await results(cluster, named("ab"))
        await asyncio.sleep(1)
        group = cluster.leader(GROUP_ID).group
        before = group.last_index
        answers = await results(cluster, named("cXYadcb"), compressed=compressed)
        assert [offset for offset, _ in answers] == [2, 3, 4, 0, 5, 2, 1]
        assert [n for n, (_, duplicate) in enumerate(answers) if duplicate] == [3, 5, 6]
        assert group.last_index - before == 1
        for node in cluster.nodes.values():
            await node.crash()
            node.start()
        assert await results(cluster, named("de")) == [(5, True), (6, False)]
        assert b"".join(await stored(cluster, GROUP_ID)) == b"abcXYde"

    with_leader.run(scenario)


@pytest.mark.exhaustive
def test_a_batch_has_no_limit_on_ids():
    async def scenario(cluster):
        count = 15_000
        names = [f"n{number}" for number in range(count)]
        assert await results(cluster, named(names), 2) == [(n, False) for n in range(count)]
        rows = cluster.leader(GROUP_ID).store.index.rows(0)
        assert [row.record_count for row in rows] == [COMMAND_RECORDS_MAX] * 3
        assert await results(cluster, named(names), 3) == [(n, True) for n in range(count)]
        assert await stored(cluster, GROUP_ID) == [name.encode() for name in names]

    with_leader.run(scenario)


@with_topic
async def test_batches_that_race_through_a_failover_store_each_id_once(cluster):
    await results(cluster, named("z"))
    former = leading(cluster)
    others = [n for n, node in cluster.nodes.items() if node is not former]
    batches = ["abcd", "dcef", "fgab", "hhga"]
    calls = asyncio.gather(
        *(results(cluster, named(one), others[n % 2]) for n, one in enumerate(batches))
    )
    while cluster.leader(GROUP_ID).store.machine.next_offset == 1:  # noqa: ASYNC110
        await asyncio.sleep(0.0001)
    await former.crash()
    answers = await calls
    values = await stored(cluster, GROUP_ID)
    assert sorted(values) == [name.encode() for name in "abcdefghz"]
    assert [b"".join(values[n] for n, _ in one).decode() for one in answers] == batches


@pytest.mark.longer
@with_topic
async def test_a_full_window_refuses_only_new_ids(cluster):
    config = {"dedup_window_count": 2, "dedup_window_ms": 60_000}
    config["dedup_overflow"] = admin.DEDUP_OVERFLOW_REFUSE
    await ask(cluster, 1, methods.ALTER_TOPIC, admin.AlterTopicRequest(name="t", config=config))
    await cluster.until(lambda: cluster.leader(GROUP_ID), "a leader")
    machine = cluster.leader(GROUP_ID).store.machine
    await cluster.until(lambda: machine.settings.dedup_window_count == 2, "the settings")
    expected = [(0, False), (1, False), None, (0, True), (2, False)]
    assert await results(cluster, named("abcaX")) == expected
    assert await stored(cluster, GROUP_ID) == [b"a", b"b", b"X"]


@pytest.mark.longer
@with_compaction
async def test_compaction_rewrites_an_entry_with_skipped_records(topic):
    records = [
        Record(key=key.encode(), value=bytes(500) + name.encode(), dedup_id=name)
        for key, name in zip("kxlkkm", "aabcde", strict=True)
    ]
    await results(topic.cluster, records)
    topic.written += [records[0], *records[2:]]
    leader = topic.cluster.leader(topic.group_id)
    row = leader.store.find(1)
    size = len(codec.batch_of(leader.log.entry(row.entry_index).data))
    for _ in range(120):
        topic.written.append(Record(key=b"z", value=b"filler"))
        await results(topic.cluster, topic.written[-1:])
    await topic.becomes([1, 3, 4, topic.end - 1])
    await topic.cluster.until(lambda: len(leader.store.batch(row)) < size * 0.6, "a rewrite")
    await topic.becomes([1, 3, 4, topic.end - 1])


@pytest.mark.longer
@with_backups
async def test_a_backup_has_the_stored_records_and_their_ids(scene):
    await scene.client.admin.create_topic("t")
    for names in ("ab", "cadb"):
        await results(scene.cluster, named(names))
    await scene.create()
    async with scene.restored() as client:
        read = [(r.offset, r.value) async for r in client.reader("t", follow=False)]
        assert read == list(enumerate([b"a", b"b", b"c", b"d"]))
        repeat = await client.send("t", b"again", dedup_id="d")
        assert (repeat.offset, repeat.duplicate) == (3, True)


@pytest.mark.longer
@with_api
async def test_a_queue_sees_the_priorities_of_the_stored_records(cluster):
    queue = await declared(cluster, priority_max=9)
    await queue.publish(*named("a"))
    await queue.publish(*named("a", priority=9), *named("b"), *named("c", priority=5))
    assert await queue.values() == [b"c", b"a", b"b"]


@pytest.mark.longer
@with_api
async def test_a_waiting_consumer_gets_the_stored_records(cluster):
    queue = await declared(cluster)
    async with queue.consumer() as values:
        await queue.publish(*named("ab"))
        await queue.publish(*named("acbd"))
        await cluster.until(lambda: len(values) == 4, "deliveries", within_s=0.1)
        await queue.publish(*named("ef"))
        await cluster.until(lambda: len(values) == 6, "deliveries", within_s=0.1)
        assert b"".join(values) == b"abcdef"


@pytest.mark.longer
@with_api
async def test_a_full_queue_accepts_repeats_and_what_fits(cluster):
    overflow = queues_pb2.QUEUE_OVERFLOW_REJECT_PUBLISH
    queue = await declared(cluster, length_max=4, overflow=overflow)
    assert await queue.publish(*named("ab")) == [True] * 2
    assert await queue.publish(*named("abac")) == [True] * 4
    assert await queue.publish(*named("dead")) == [True, "QUOTA", True, True]
    assert b"".join(await queue.values()) == b"abcd"
