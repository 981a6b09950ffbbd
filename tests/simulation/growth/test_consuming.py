"""Tests that readers and consumers follow added partitions, and keep the order of each key."""

import asyncio
from contextlib import aclosing

import pytest

from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.growth.harness import (
    KEYS,
    KeyHistory,
    begin_growth,
    cancel,
    consume,
    create,
    grow,
    produce,
    read_all,
    round_of,
    subscribe,
    topic_of,
)
from tests.tiers import tiered


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "config"), [("STREAM", {}), ("QUEUE", {"ordered_by_key": True})], ids=str
)
@with_api
async def test_an_ordered_subscription_finishes_older_partitions_first_also_after_a_seek(
    cluster, *, kind, config
):
    await create(cluster)
    await subscribe(cluster, "s", kind, "latest", **config)
    history, finishing = KeyHistory(), {1, 2, 3, 4}

    async def check():
        finishing.discard(0)
        await asyncio.sleep(5)
        assert history.partitions == {0, 1}
        finishing.add(0)
        await cluster.until(lambda: len(history) == 3 * KEYS, "all records", within_s=10)
        history.assert_rounds(range(3))
        assert history.partitions == set(range(5))

    def start():
        allowed = finishing.__contains__
        return asyncio.ensure_future(consume(cluster, "s", history, may_finish=allowed))

    consumer = start()
    for number, partitions in enumerate((3, 5, 5)):
        await produce(cluster, round_of(number))
        await grow(cluster, partitions)
    await check()
    await asyncio.sleep(1)
    await cancel(consumer)
    seek = admin.SeekRequest(topic="jobs", subscription="s", start={"earliest": {}})
    await api_of(cluster).admin.seek(seek, ANYONE)
    history = KeyHistory()
    consumer = start()
    await check()
    await cancel(consumer)


@pytest.mark.longer
@with_api
async def test_an_unordered_queue_does_not_wait(cluster):
    await create(cluster)
    await subscribe(cluster, "q", "QUEUE", "latest")
    history = KeyHistory()
    consumer = asyncio.ensure_future(consume(cluster, "q", history, may_finish=lambda _: False))
    await produce(cluster, round_of(0))
    await grow(cluster, 4)
    await produce(cluster, round_of(1))
    await cluster.until(lambda: len(history) == 2 * KEYS, "all records", within_s=2)
    assert history.partitions == set(range(4))
    await cancel(consumer)


@with_api
async def test_a_waiting_pull_receives_from_an_added_partition(cluster):
    await create(cluster, 1)
    await subscribe(cluster, "q", "QUEUE", ordered_by_key=True)
    request = pb.PullRequest(
        topic="jobs", subscription="q", request_id="1", max_records=1, wait_ms=20_000
    )
    pull = asyncio.ensure_future(api_of(cluster, 2).receive(request, ANYONE))
    await asyncio.sleep(1)
    await grow(cluster, 2)
    await produce(cluster, [Record(key=b"k")], partition=1)
    (delivery,) = (await asyncio.wait_for(pull, 1.5)).deliveries
    assert delivery.partition == 1


@pytest.mark.longer
@with_api
async def test_subscriptions_from_latest_begin_at_the_first_record_of_added_partitions(cluster):
    await create(cluster, 1)
    for kind in ("QUEUE", "STREAM"):
        await subscribe(cluster, kind, kind, "latest")
    await begin_growth(cluster, 2)
    await cluster.until(lambda: topic_of(cluster).partitions == 2, "the growth")
    await produce(cluster, round_of(0), partition=1)
    await subscribe(cluster, "QUEUE", "QUEUE", "latest")  # as a program does at each start
    await subscribe(cluster, "later", "STREAM", "latest")
    histories = {name: KeyHistory() for name in ("QUEUE", "STREAM", "later")}
    consumers = [asyncio.ensure_future(consume(cluster, *pair)) for pair in histories.items()]
    await asyncio.sleep(3)
    assert [len(history) for history in histories.values()] == [KEYS, KEYS, 0]
    await cancel(*consumers)


@with_api(nodes=1)
async def test_dead_letters_keep_their_partition_when_their_topic_grows(cluster):
    await create(cluster, 1)
    await grow(cluster, 2)
    api = api_of(cluster)
    await api.admin.create_topic(admin.CreateTopicRequest(name="dead"), ANYONE)
    await subscribe(cluster, "q", "QUEUE", dead_letter_topic="dead")
    await api.admin.alter_topic(
        admin.AlterTopicRequest(name="dead", config={"partitions": 2}), ANYONE
    )
    await produce(cluster, [Record(value=b"bad")], partition=1)

    async def pull():
        request = pb.PullRequest(
            topic="jobs", subscription="q", request_id="1", max_records=1, wait_ms=5_000
        )
        return (await api.receive(request, ANYONE)).deliveries[0]

    settlement = pb.Settlement(receipts=(await pull()).receipts, dead_letter={})
    await api.settle(pb.AckRequest(settlements=[settlement]), ANYONE)
    await asyncio.sleep(2)
    assert list(await stored(api, "dead")) == [(0, 0)]
    await api.admin.redrive(admin.RedriveRequest(dead_letter_topic="dead"), ANYONE)
    assert (await pull()).partition == 1


@pytest.mark.longer
@pytest.mark.parametrize("replication_factor", tiered([1, 3]))
@with_api
async def test_a_read_of_the_whole_topic_follows_in_order(cluster, *, replication_factor):
    await create(cluster, replication_factor=replication_factor)
    history = KeyHistory()
    reader = asyncio.ensure_future(read_all(cluster, 3, history, follow=True))
    for number in range(9):
        # These rounds take more than one turn of a Read, so that partitions would alternate.
        padding = [{"name": "padding", "value": bytes(20_000)}]
        await produce(cluster, round_of(number, headers=padding))
        await grow(cluster, 2 + number // 3)
    await cluster.until(lambda: len(history) == 9 * KEYS, "all records", within_s=2)
    await cancel(reader)
    history.assert_rounds(range(9))
    for node_id in cluster.nodes:
        (await read_all(cluster, node_id)).assert_rounds(range(9))


@with_api
async def test_a_read_does_not_wait_for_deleted_records_on_other_nodes(cluster):
    await create(cluster, 1, replication_factor=1)
    await produce(cluster, round_of(0))
    await grow(cluster, 2)
    trim = admin.DeleteRecordsRequest(topic="jobs", before=[{"partition": 0, "offset": KEYS}])
    await api_of(cluster).admin.delete_records(trim, ANYONE)
    await produce(cluster, round_of(1), partition=1)
    for node_id in cluster.nodes:
        reading = read_all(cluster, node_id, follow=True, max_records=KEYS)
        (await asyncio.wait_for(reading, 2)).assert_rounds([1])


@with_api(nodes=1)
async def test_a_reader_of_named_partitions_is_told_of_each_growth(cluster):
    await create(cluster, 1)
    await produce(cluster, round_of(0))
    await grow(cluster, 2)
    wanted = [{"partition": 0, "start": {"latest": {}}}]
    request = pb.ReadRequest(topic="jobs", partitions=wanted, follow=True, partition_epoch=1)
    async with aclosing(api_of(cluster).fetch(request, ANYONE)) as events:
        assert (await anext(events)).partitions_added.partition_epoch == 2
        await produce(cluster, round_of(1)[:1], partition=1)
        await grow(cluster, 3)
        told = (await anext(events)).partitions_added
    assert [list(growth.boundary_offsets) for growth in told.growths] == [[KEYS], [KEYS, 1]]
