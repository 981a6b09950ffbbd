"""A record that no handler has seen uses no attempt, even in a queue that counts every delivery."""

from __future__ import annotations

import asyncio

import pytest

from tests.conformance.delivery_backends import with_client

pytestmark = pytest.mark.longer

JOBS = 12
POISON = b"3"

in_both_placements = pytest.mark.parametrize("is_shared", [False, True])


async def named_queue(client, jobs=JOBS, *, is_shared=False):
    """Returns the topic and the subscription of a queue that allows two attempts."""
    declared = await client.routing.declare_queue(
        "jobs", delivery_limit=1, prefers_shared=is_shared
    )
    queue = declared.queue
    async with client.producer(queue.topic) as producer:
        for number in range(jobs):
            producer.send(b"%d" % number)
    return queue.topic, queue.subscription


async def account(client):
    return (await client.routing.get_queue("jobs")).account


@with_client(nodes=1, until_s=600)
async def test_a_shrinking_window_uses_no_attempts(cluster, client):
    names = await named_queue(client, 400)
    counts = []

    async def handle(record):
        counts.append((record.delivery_count, record.failed_attempts))
        if len(counts) % 100 == 50:
            await asyncio.sleep(4)
        if len(counts) == 400:
            consumer.stop()

    async with client.consumer(*names) as consumer:
        await consumer.run(handle)
    assert set(counts) == {(1, 0)}


@in_both_placements
@with_client(nodes=1, until_s=600)
async def test_an_expired_pull_blames_only_the_poisonous_record(cluster, client, *, is_shared):
    names = await named_queue(client, is_shared=is_shared)
    crashes = 0
    while pulled := await client.pull(*names, JOBS, lease_ms=1_000, wait_ms=5_000):
        if POISON in [one.record.value for one in pulled]:
            crashes += 1
        else:
            await client.settle([one.receipt for one in pulled])
    assert ((await account(client)).acknowledged, crashes) == (JOBS - 1, 3)


@in_both_placements
@with_client(nodes=1, until_s=600)
async def test_a_crash_spares_the_prefetched_records(cluster, client, *, is_shared):
    names = await named_queue(client, is_shared=is_shared)

    async def crashes():
        consumer = await client.consumer(*names, session_timeout_ms=5_000).start()
        while records := await consumer.getmany(1, timeout_ms=20_000):
            if records[0].value == POISON:
                await consumer._tasks.close()  # Its session is left to time out.
                await consumer.close(timeout_ms=0)
                return True
            records[0].ack()
            await records[0].settled()
        await consumer.close()
        return False

    while await crashes():
        pass
    assert (await account(client)).acknowledged == JOBS - 1


@with_client(nodes=1, until_s=600)
async def test_a_purge_removes_no_prefetched_record_later(cluster, client):
    names = await named_queue(client)
    async with client.consumer(*names, window_records=5) as consumer:
        await asyncio.sleep(1)
        assert await client.routing.purge_queue("jobs") == JOBS - 5
        consumer.stop()
    assert (await account(client)).waiting == 5


@with_client(nodes=1, until_s=600)
async def test_a_record_that_is_too_large_holds_up_only_its_partition(cluster, client):
    await client.admin.create_topic("t", partitions=2)
    await client.admin.create_subscription("t", "s", kind="stream")
    for partition, value in ((0, b"before"), (0, bytes(100_000)), (0, b"after"), (1, b"other")):
        await client.send("t", value, partition=partition)
    values, errors = [], []

    async def handle(record):
        values.append(record.value)

    def on_error(_record, error):
        errors.append(error.reason)

    async with client.consumer("t", "s", max_message_bytes=65_536) as consumer:
        running = asyncio.create_task(consumer.run(handle, on_error=on_error))
        await asyncio.sleep(45)
        assert (sorted(values), errors) == ([b"before", b"other"], ["RECORD_TOO_LARGE"] * 2)
        assert (await client.admin.positions("t", "s"))[0].position == 1
        await client.admin.delete_records("t", {0: 2})
        await asyncio.sleep(45)
        assert (values[2:], len(errors)) == ([b"after"], 2)
        consumer.stop()
        await running
