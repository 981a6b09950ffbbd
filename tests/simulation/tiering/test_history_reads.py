"""Tests reads, searches and views of offloaded records."""

import asyncio

import pytest

from quorumq import Time
from tests.simulation.reading_harness import at, errors_told, values
from tests.simulation.reading_harness import read as read_at
from tests.simulation.tiering.history import (
    drain,
    leader_of,
    numbers,
    offload,
    read,
    refusal,
    restart,
    send,
    with_history,
)


@with_history
async def test_a_read_returns_every_record_that_is_neither_deleted_nor_aborted(cluster, client):
    await client.admin.create_topic("t")
    await send(client, range(20))
    async with client.transaction() as tx:
        tx.send("t", b"-1")
        await tx.flush()
        await tx.abort()
    await send(client, range(20, 40))
    await offload(cluster)
    await client.admin.delete_records("t", {0: 4})
    assert numbers(await read(client)) == list(range(4, 40))
    assert numbers(await read(client, start=30)) == list(range(29, 40))
    assert await refusal(client.admin.get_record("t", 0, 20)) == "RECORD_NOT_FOUND"
    assert numbers([await client.admin.get_record("t", 0, 7)]) == [7]


@pytest.mark.exhaustive
@with_history(nodes=3)
async def test_many_partitions_share_the_cache_through_every_node(cluster, client):
    await client.admin.create_topic("t", partitions=7, replication_factor=2)
    for partition in range(7):
        await send(client, range(15), partition=partition)
        await offload(cluster, partition=partition)
    for node_id in cluster.nodes:
        responses = await read_at(cluster, node_id)
        for partition in range(7):
            assert list(map(int, values(responses, partition))) == list(range(15))


@pytest.mark.longer
@with_history
async def test_a_failing_store_ends_a_read_with_its_reason_and_spares_local_records(
    cluster, client
):
    await client.admin.create_topic("t")
    await client.admin.create_subscription("t", "s", kind="stream", start="earliest")
    await send(client, range(30))
    await offload(cluster)
    remote, term = cluster.remote, leader_of(cluster).group.term
    remote.is_down = True
    for start in ({"offset": 0}, {"offset": 5}, {"time_ms": 1}):
        responses = await read_at(cluster, 1, partitions=[at(0, **start)])
        assert errors_told(responses, "end_of_partition") == [(0, "REMOTE_UNAVAILABLE")]
    assert numbers(await read(client, start=29)) == [29]
    (described,) = (await client.admin.describe_subscription("t", "s")).partitions
    assert (described.backlog_records, described.oldest_unsettled_ms > 0) == (30, True)
    assert (await client.admin.list_offsets("t", {0: "earliest"}))[0].local_offset == 29
    remote.heal()
    name = remote.segments("tests/")[1]
    intact = remote.objects[name]
    for harm in (remote.lose, lambda name: remote.damage(name, 20)):
        harm(name)
        responses = await read_at(cluster, 1)
        assert list(map(int, values(responses))) == list(range(int(name[-20:])))
        assert errors_told(responses, "end_of_partition") == [(0, "CORRUPT")]
        remote.objects[name] = intact
    assert numbers(await read(client)) == list(range(30))
    assert leader_of(cluster).group.term == term


@pytest.mark.longer
@with_history
async def test_a_stream_consumer_continues_after_an_outage(cluster, client):
    await client.admin.create_topic("t")
    await client.admin.create_subscription("t", "s", kind="stream", start="earliest")
    await send(client, range(30))
    await offload(cluster)
    cluster.remote.is_down = True
    asyncio.get_running_loop().call_later(5, cluster.remote.heal)
    async with client.consumer("t", "s") as consumer:
        assert numbers([await anext(consumer) for _ in range(30)]) == list(range(30))


@pytest.mark.longer
@with_history
async def test_searches_and_views_find_offloaded_records(cluster, client):
    admin, times = client.admin, []
    await admin.create_topic("t")
    await admin.create_subscription("t", "q", kind="queue", start="earliest")
    for number in range(40):
        await asyncio.sleep(0.01)
        times.append(cluster.clock.wall_ms())
        await send(client, [number], key=b"%d" % number, timestamp_ms=1_000 + number)
    await offload(cluster)
    for number in (0, 13, 26, 39):
        assert (await admin.list_offsets("t", {0: Time(times[number])}))[0].offset == number
        found = await admin.list_offsets("t", {0: Time(1_000 + number)}, by_created=True)
        assert (found[0].offset, found[0].time_ms) == (number, 1_000 + number)
        (trace,) = (await admin.trace("t", key=b"%d" % number)).traces
        assert (trace.offset, trace.record.key) == (number, b"%d" % number)
    assert numbers([one async for one in admin.browse_records("t", "q")]) == list(range(40))
    assert await admin.seek("t", "q", Time(times[17]), allow_data_loss=True) == {0: 17}
    assert numbers(await drain(client)) == list(range(17, 40))


@pytest.mark.longer
@with_history
async def test_offloaded_records_become_dead_letters_and_are_redriven(cluster, client):
    admin = client.admin
    for topic in ("t", "dead"):
        await admin.create_topic(topic)
    await admin.create_subscription(
        "t", "q", kind="queue", start="earliest", dead_letter_topic="dead"
    )
    await send(client, range(30))
    pulled = await client.pull("t", "q", 30, lease_ms=600_000)
    await offload(cluster)
    await restart(cluster)
    cluster.remote.is_down = True
    await client.settle([one.receipt for one in pulled[:10]], "dead_letter")
    await asyncio.sleep(3)
    cluster.remote.heal()
    await cluster.until(lambda: leader_of(cluster, "dead").store.machine.next_offset == 10, "")
    for one in pulled[10:]:
        await client.settle([one.receipt], "dead_letter")
        await asyncio.sleep(0.1)
    await offload(cluster, "dead")
    (group,) = (await admin.summarize_dead_letters("dead")).groups
    assert group.record_count == 30
    operation = await admin.redrive("dead")
    async for _ in admin.watch_operation(operation.operation_id):
        pass
    assert numbers(await drain(client)) == list(range(30))


@pytest.mark.longer
@with_history(broker={"remote_cache_bytes": 1 << 20})
async def test_statistics_leave_out_the_settled_letters_of_a_queue_that_began_within_a_block(
    cluster, client
):
    admin = client.admin
    for topic in ("t", "dead"):
        await admin.create_topic(topic)
    await admin.create_subscription("t", "q", kind="queue", dead_letter_topic="dead")
    await send(client, [0], "dead")
    await asyncio.sleep(1)
    await admin.create_subscription("dead", "q", kind="queue")
    await asyncio.sleep(1)
    await send(client, range(1, 10), "dead")
    assert len(await drain(client, topic="dead")) == 9
    await offload(cluster, "dead")
    for is_down, letters in ((False, 1), (True, 10)):  # Without the store, all count.
        await restart(cluster)
        await admin.describe_topic("dead")
        await cluster.until(lambda: leader_of(cluster, "dead"), "a leader")
        cluster.remote.hangs = is_down
        async with asyncio.timeout(1.5):
            assert (await admin.get_statistics()).totals.dead_letter_records == letters
