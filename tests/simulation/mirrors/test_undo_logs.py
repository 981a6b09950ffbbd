"""Checks that a forced promotion repeats the jobs whose results may not have been copied."""

import asyncio

import pytest
from kafka.protocol.consumer import OffsetCommitRequest

from node.cli.backup import small_topics
from node.messaging.mirrors.standby import undo_logs
from quorumq import RecordOptions
from tests.simulation.backup.harness import BackupScene, drain
from tests.simulation.kafka import records
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.transactions import GROUP, committed_offset
from tests.simulation.mirrors.copies import compare, restart
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS, create_queue, finish, send, stalled, values

_SETTLED_S = 45  # Two periods of the undo log have passed by then, also in a parked instance.


@two_sites(nodes=1).extend
async def with_pipeline(source, standby, *, placement="dedicated"):
    """Begins when the standby has six jobs, and an empty topic for their results."""
    await source.client.routing.declare_queue("jobs", placement=placement)
    await create_queue(source, "results", "dedicated")
    await send(source, "jobs", range(6))
    await standby.mirror()
    await standby.caught_up()
    yield source, standby


async def pass_on(source, count):
    pulled = await source.client.pull("jobs", "queue", count, wait_ms=5_000)
    assert len(pulled) == count
    for one in pulled:
        await source.client.send("results", one.record.value)
        await source.client.settle([one.receipt], "ack")


async def lose_source(standby):
    """Cuts the link, once the standby has all but the stalled topics and the source has trimmed."""
    await asyncio.sleep(3)
    standby.link.cut()
    await asyncio.sleep(0.1)


@PLACEMENTS
@with_pipeline
async def test_a_job_is_repeated_if_its_result_has_not_arrived(source, standby, *, placement):
    await pass_on(source, 2)
    await asyncio.sleep(_SETTLED_S)
    with stalled(standby, "results"):
        await pass_on(source, 3)
        await asyncio.sleep(_SETTLED_S)
        assert source.machine("jobs").first_offset == 5
        await lose_source(standby)
    await restart(standby)
    await standby.promote(force=True)
    assert await standby.drain("results") == values([0, 1])
    pulled = await standby.client.pull("jobs", "queue", 10, wait_ms=5_000)
    assert [(one.record.value, one.delivery_count) for one in pulled] == [
        *((value, 2) for value in values([2, 3, 4])),
        (b"5", 1),
    ]
    await standby.client.settle([one.receipt for one in pulled], "ack")
    await standby.cluster.until(lambda: standby.machine("jobs").first_offset == 6, "a trim")


@PLACEMENTS
@pytest.mark.longer
@with_pipeline
async def test_a_healthy_standby_soon_equals_its_source_and_repeats_nothing(
    source, standby, *, placement
):
    await source.client.send("jobs", b"later", options=RecordOptions(delay_ms=3_600_000))
    await send(source, "jobs", range(6, 9))
    await pass_on(source, 9)
    await asyncio.sleep(_SETTLED_S)
    assert not (await standby.status()).is_copying
    await compare(source, standby, "jobs", "results")
    await lose_source(standby)
    await standby.promote(force=True)
    assert await standby.drain("jobs") == []


@pytest.mark.longer
@with_pipeline
async def test_a_planned_promotion_repeats_nothing(source, standby):
    await pass_on(source, 4)
    await asyncio.sleep(3)
    await standby.promote()
    assert await standby.drain("jobs") == values([4, 5])


@pytest.mark.longer
@with_pipeline
async def test_a_backup_of_the_standby_has_the_jobs_whose_results_it_lacks(
    source, standby, *, monkeypatch
):
    monkeypatch.setattr(small_topics, "LISTED_MAX", 0)
    with stalled(standby, "results"):
        await pass_on(source, 3)
        await lose_source(standby)
    scene = BackupScene(standby.cluster, standby.client)
    await scene.create()
    async with scene.restored() as client:
        assert sorted(await drain(client, "jobs")) == values(range(6))


@pytest.mark.longer
@two_sites(nodes=1)
async def test_transactions_dead_letters_and_cancellations_stay_final(source, standby):
    for name in "dead", "results":
        await create_queue(source, name, "dedicated")
    await create_queue(source, "jobs", "dedicated", dead_letter_topic="dead")
    await send(source, "jobs", range(5))
    await standby.mirror()
    await standby.caught_up()
    await finish(source, "jobs", 1)
    await finish(source, "jobs", 1, "dead_letter")
    (pulled,) = await source.client.pull("jobs", "queue")
    async with source.client.transaction() as transaction:
        transaction.send("results", pulled.record.value)
        transaction.ack(pulled)
    await source.client.admin.cancel_records("jobs", "queue", [(0, 3)])
    await lose_source(standby)
    await standby.promote(force=True)
    assert await standby.drain("jobs") == values([0, 4])
    assert (await standby.drain("dead"), await standby.drain("results")) == ([b"1"], [b"2"])


@pytest.mark.longer
@two_sites(nodes=1)
async def test_repeated_jobs_keep_the_order_of_their_keys(source, standby):
    await create_queue(source, "jobs", "shared", ordered_by_key=True)
    for value in values(range(4)):
        await source.client.send("jobs", value, key=b"key")
    await standby.mirror()
    await standby.caught_up()
    for _ in range(3):
        await finish(source, "jobs", 1)
    await lose_source(standby)
    await standby.promote(force=True)
    (first,) = await standby.client.pull("jobs", "queue", 1, wait_ms=5_000)
    assert await standby.client.pull("jobs", "queue", 1, wait_ms=1_000) == []
    await standby.client.settle([first.receipt], "ack")
    assert [first.record.value, *await standby.drain("jobs")] == values(range(4))


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_stream_moves_back_but_not_across_a_seek(source, standby):
    admin = source.client.admin
    await admin.create_topic("events", retention_consumed=True)
    for name in "reading", "moved":
        await admin.create_subscription("events", name, kind="stream", start="earliest")
    await send(source, "events", range(6))
    await admin.commit("events", "reading", {0: 1})
    await standby.mirror()
    await standby.caught_up()
    for name in "reading", "moved":
        await admin.commit("events", name, {0: 2})
    await admin.seek("events", "moved", "latest")
    await admin.commit("events", "reading", {0: 4})
    await source.cluster.until(lambda: source.machine("events").first_offset == 4, "a trim")
    await lose_source(standby)
    await standby.promote(force=True)
    for name, backlog in ("reading", 5), ("moved", 0):
        described = await standby.client.admin.describe_subscription("events", name)
        assert described.partitions[0].backlog_records == backlog


async def commit_offset(client, offset):
    entry = OffsetCommitRequest.OffsetCommitRequestTopic
    partition = entry.OffsetCommitRequestPartition(partition_index=0, committed_offset=offset)
    topics = [entry(name=records.TOPIC, partitions=[partition])]
    request = OffsetCommitRequest(
        group_id=GROUP, member_id="", generation_id_or_member_epoch=-1, topics=topics
    )
    assert not (await client.call(request, 8)).topics[0].partitions[0].error_code


@pytest.mark.longer
@pytest.mark.parametrize("earlier", [-1, 1])
@two_sites(nodes=1, kind=KafkaCluster)
async def test_a_kafka_group_reads_back_its_earlier_offset(source, standby, *, earlier):
    old = source.cluster.connect()
    await old.create_topic(records.TOPIC)
    await records.produce(old, records.batch_of(b"a", b"b", b"c"))
    if earlier > 0:
        await commit_offset(old, earlier)
    await standby.mirror()
    await standby.caught_up()
    await commit_offset(old, 2)
    await commit_offset(old, 3)
    await lose_source(standby)
    await standby.promote(force=True)
    new = standby.cluster.connect()
    assert await committed_offset(new) == earlier
    await commit_offset(new, 2)
    assert await committed_offset(new) == 2


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_redis_group_reads_its_acknowledged_entries_again(source, standby):
    old, new = source.cluster.connect(), standby.cluster.connect()
    await old.call("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")
    ids = [await old.call("XADD", "s", "*", "n", number) for number in range(4)]
    await standby.mirror()
    await standby.caught_up()
    await old.call("XREADGROUP", "GROUP", "g", "c", "COUNT", 3, "STREAMS", "s", ">")
    await old.call("XACK", "s", "g", *ids[:2])
    await old.call("XDEL", "s", ids[0])
    await lose_source(standby)
    await standby.promote(force=True)
    ((_, entries),) = await new.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "s", ">")
    assert [entry_id for entry_id, _ in entries] == [ids[1], ids[3]]
    assert await new.call("XACK", "s", "g", *ids) == 3


@pytest.mark.longer
@two_sites(nodes=1)
async def test_a_new_subscription_begins_where_it_does_at_the_source(source, standby):
    admin = source.client.admin
    await admin.create_topic("jobs", retention_consumed=True)
    await admin.create_subscription("jobs", "queue", kind="queue", start="earliest")
    await send(source, "jobs", range(4))
    await standby.mirror()
    await standby.caught_up()
    await finish(source, "jobs", 2)
    await source.cluster.until(lambda: source.machine("jobs").first_offset == 2, "a trim")
    await standby.caught_up()
    assert standby.machine("jobs").first_offset == 0
    await admin.create_subscription("jobs", "late", kind="queue", start="earliest")
    await compare(source, standby, "jobs")


@pytest.mark.longer
@with_pipeline
async def test_a_part_that_lags_for_long_releases_the_others_and_voids_the_promise(
    source, standby, *, monkeypatch
):
    monkeypatch.setattr(undo_logs, "_LAG_MS_MAX", 20_000)
    with stalled(standby, "results"):
        await pass_on(source, 3)
        await asyncio.sleep(20)
        assert not (await standby.status()).is_copying
        await asyncio.sleep(_SETTLED_S)
        assert standby.machine("jobs").first_offset == 3
        assert (await standby.status()).is_copying
    await standby.caught_up()
