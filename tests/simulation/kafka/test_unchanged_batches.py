"""Tests every feature that reads records on Kafka batches that are stored as they arrived."""

import asyncio

import pytest

from cluster import features
from node.base.records.kafka_batches import kafka_batch_in
from node.log.read.local import TURN_BYTES, Cursor, LocalSource
from node.log.read.request import MESSAGE_BYTES, ReceiveLimits
from node.protocols.kafka.batches.batch_format import HEADER_BYTES
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import CODEC_ZSTD, RecordBatch
from tests.conformance.delivery_backends import with_client
from tests.fuzz.kafka import compressed_forms, kafka_batch, plain_records, stored, unchanged
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.backup.harness import BackupScene, drain
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.offsets import delete_before, offset_at
from tests.simulation.kafka.records import TOPIC, fetch, placed, produce, values_in
from tests.simulation.kafka.shares import ACCEPT, ShareMember
from tests.simulation.kafka.test_append_times import APPEND_TIME, TYPE, times_from
from tests.simulation.kafka.test_shares import create_queue
from tests.simulation.kafka.transactions import SimulatedProducer, succeed
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.shared.harness import checkpoint, salvage
from tests.simulation.shared.test_catch_up import Encrypted
from tests.simulation.tiering.history import leader_of, offload, restart, with_history

with_clients = with_client(nodes=1, kind=KafkaCluster)
both_forms = pytest.mark.parametrize("form", ["none", "lz4"])


def value(number):
    return (b"%d" % number).ljust(200)


def values(numbers):
    return [value(number) for number in numbers]


def by_offset(numbers):
    return {number: value(number) for number in numbers}


def batch(numbers, form="lz4"):
    """A record has its number in its time, and the last digit in its key."""
    records = [
        (1_000 + n, b"%d" % (n % 10), value(n), [("parity", b"odd" if n % 2 else b"even")])
        for n in numbers
    ]
    codec, body = compressed_forms(plain_records(records))[form]
    return kafka_batch(body, len(records), records[0][0], codec)


def are_unchanged(cluster):
    """Returns for each stored batch whether it has the producer's bytes."""
    batches = leader_of(cluster, TOPIC).store.read(0, bytes_max=1 << 30, end_offset=1 << 30)
    return [kafka_batch_in(one.batch) is not None for one in batches]


async def fetched(kafka, offset=0):
    return values_in((await fetch(kafka, offset))[0])


async def read(client):
    async with client.reader(TOPIC, follow=False) as reader:
        return [one.value async for one in reader]


@both_forms
@with_clients
async def test_each_reader_gets_the_encoding_that_it_knows(cluster, client, *, form):
    await client.admin.create_topic(TOPIC)
    kafka, sent = cluster.connect(), batch(range(5), form)
    assert [await produce(kafka, sent), await produce(kafka, sent)] == [0, 5]
    assert are_unchanged(cluster) == [True, True]
    (found,) = await fetch(kafka, 5)
    assert bytes(found.records)[HEADER_BYTES:] == sent[HEADER_BYTES:]
    assert list(values_in(found)) == [5, 6, 7, 8, 9]
    for codecs in ([], [CODEC_ZSTD]):
        request = pb.ReadRequest(topic=TOPIC, accept_codecs=codecs)
        events = [event async for event in api_of(cluster).fetch(request, ANYONE)]
        received = RecordBatch.FromString(next(filter(None, (e.delivery.batch for e in events))))
        is_compressed = bool(codecs) and form != "none"
        assert received.codec == (CODEC_ZSTD if is_compressed else 0)
        if codecs or form == "none":
            assert received == RecordBatch.FromString(stored(sent))


@with_clients
async def test_a_consumer_without_zstd_gets_the_records_uncompressed(cluster, client):
    await client.admin.create_topic(TOPIC)
    await produce(cluster.connect(), batch(range(5), "zstd"))
    (found,) = await fetch(cluster.connect(), 0, version=9)
    assert bytes(found.records)[HEADER_BYTES:] == batch(range(5), "none")[HEADER_BYTES:]
    assert are_unchanged(cluster) == [True]


@with_clients
async def test_a_native_producer_cannot_send_the_encoding(cluster, client):
    await client.admin.create_topic(TOPIC)
    writing = api_of(cluster).log_writing
    target = await writing.target(f"default/{TOPIC}", 0, ANYONE)
    forged = unchanged(batch(range(5))).batch
    answer = await (await writing.append(target, forged, None, ANYONE))
    assert "codec 1000 is not known" in answer.error.message


@pytest.mark.longer
@with_client(kind=KafkaCluster)
async def test_a_batch_is_converted_when_it_has_to_pass_another_node(cluster, client):
    await client.admin.create_topic(TOPIC, replication_factor=2)
    leader, (follower,), (outsider,) = await placed(cluster)
    await produce(cluster.connect(leader), batch(range(2)))
    await produce(cluster.connect(follower), batch(range(2, 4)))
    # This is what happens if the leader changes while a batch is being validated.
    writing = api_of(cluster, follower).log_writing
    target = await writing.target(f"default/{TOPIC}", 0, ANYONE)
    validated = unchanged(batch(range(4, 6))), ()
    assert (await (await writing.append(target, validated, None, ANYONE))).base_offset == 4
    assert are_unchanged(cluster) == [True, False, False]
    for node_id in (leader, follower, outsider):
        assert await fetched(cluster.connect(node_id)) == by_offset(range(6))


@both_forms
@with_clients
async def test_queues_filter_the_records_and_deliver_them_in_parts(cluster, client, *, form):
    await client.admin.create_topic(TOPIC)
    await client.admin.create_subscription(TOPIC, "queue", kind="queue")
    odd = 'headers.parity == "odd"'
    await client.admin.create_subscription(TOPIC, "odd", kind="queue", filter=odd)
    waiting = asyncio.create_task(client.pull(TOPIC, "queue", 2, wait_ms=5_000))
    await asyncio.sleep(0.5)
    await produce(cluster.connect(), batch(range(10), form))
    assert [one.record.value for one in await waiting] == values(range(2))
    assert await drain(client, TOPIC) == values(range(2, 10))
    assert await drain(client, TOPIC, name="odd") == values(range(1, 10, 2))
    assert are_unchanged(cluster) == [True]


@with_clients
async def test_a_queue_delivers_whole_batches_of_many_records_in_order(cluster, client):
    await client.admin.create_topic(TOPIC)
    await client.admin.create_subscription(TOPIC, "queue", kind="queue")
    for first in (0, 300):
        await produce(cluster.connect(), batch(range(first, first + 300)))
    assert await drain(client, TOPIC) == values(range(600))
    assert are_unchanged(cluster) == [True, True]


@with_clients
async def test_a_consumer_gets_a_record_that_fits_only_when_it_is_compressed(cluster, client):
    await client.admin.create_topic(TOPIC)
    await client.admin.create_subscription(TOPIC, "queue", kind="queue")
    codec, body = compressed_forms(plain_records([(1, None, bytes(100_000), [])]))["gzip"]
    await produce(cluster.connect(), kafka_batch(body, 1, 1, codec))
    request = pb.PullRequest(topic=TOPIC, subscription="queue", request_id="1", wait_ms=1_000)
    request.MergeFrom(pb.PullRequest(max_message_bytes=65_536, accept_codecs=[CODEC_ZSTD]))
    (delivery,) = (await api_of(cluster).receive(request, ANYONE)).deliveries
    assert RecordBatch.FromString(delivery.batch).uncompressed_bytes > 100_000
    assert are_unchanged(cluster) == [True]


@with_clients
async def test_a_share_group_acquires_a_part_of_a_batch(cluster, client):
    await create_queue(client)
    await produce(cluster.connect(), batch(range(6)))
    member = ShareMember(cluster, cluster.connect())
    first = await member.fetch(max_records=2, share_acquire_mode=1)
    rest = await member.fetch((0, 1, ACCEPT))
    assert [one.value for one in first] == values(range(2))
    assert [one.value for one in rest] == values(range(2, 6))
    assert are_unchanged(cluster) == [True]


@pytest.mark.longer
@with_clients
async def test_only_committed_transactions_are_read(cluster, client):
    await client.admin.create_topic(TOPIC)
    producer = SimulatedProducer(cluster.connect())
    await succeed(producer.init())
    await succeed(producer.produce(b"kept"))
    await succeed(producer.end(commit=True))
    assert are_unchanged(cluster) == [True]
    await succeed(producer.produce(b"aborted"))
    await succeed(producer.end(commit=False))
    await asyncio.sleep(1)
    assert await fetched(cluster.connect()) == {0: b"kept"}
    assert await read(client) == [b"kept"]


@both_forms
@with_clients
async def test_fetches_searches_and_trims_reach_inside_a_batch(cluster, client, *, form):
    await client.admin.create_topic(TOPIC)
    kafka = cluster.connect()
    await produce(kafka, batch(range(10), form))
    assert await fetched(kafka, 7) == by_offset(range(7, 10))
    assert await offset_at(kafka, 1_004) == (4, 1_004)
    assert await offset_at(kafka, -3) == (9, 1_009)
    (trace,) = (await client.admin.trace(TOPIC, key=b"6")).traces
    assert trace.offset == 6
    assert await delete_before(kafka, 5) == 5
    assert await fetched(kafka, 5) == by_offset(range(5, 10))
    assert await read(client) == values(range(5, 10))
    assert are_unchanged(cluster) == [True]


@with_clients
async def test_the_append_time_replaces_the_times_of_the_records(cluster, client):
    kafka = cluster.connect()
    await kafka.create_topic(TOPIC, configs={TYPE: APPEND_TIME})
    await produce(kafka, batch(range(3), "none"))
    async with client.reader(TOPIC, follow=False) as reader:
        (append_time_ms,) = {one.append_time_ms async for one in reader}
    for offset in (0, 1):
        assert await times_from(kafka, offset) == [(1, append_time_ms)] * (3 - offset)
    assert await offset_at(kafka, 1_001) == (0, append_time_ms)
    assert are_unchanged(cluster) == [True]


@pytest.mark.longer
@both_forms
@with_clients
async def test_compaction_rewrites_a_batch(cluster, client, *, form):
    kafka = cluster.connect()
    await kafka.create_topic(TOPIC, configs={"cleanup.policy": "compact"})
    await produce(kafka, batch(range(100), form))
    assert are_unchanged(cluster) == [True]
    await asyncio.sleep(60)
    await checkpoint(cluster)
    await cluster.until(lambda: are_unchanged(cluster) == [False], "the rewrite", within_s=300)
    assert await fetched(kafka) == by_offset(range(90, 100))
    assert await read(client) == values(range(90, 100))


@with_clients
async def test_the_limits_apply_to_the_decompressed_records(cluster, client):
    await client.admin.create_topic(TOPIC, record_bytes_max=1_000, batch_bytes_max=2_000)
    kafka = cluster.connect()
    codec, body = compressed_forms(plain_records([(1, None, bytes(1_000), [])]))["lz4"]
    assert await produce(kafka, kafka_batch(body, 1, 1, codec)) == "MESSAGE_TOO_LARGE"
    assert await produce(kafka, batch(range(9))) == "MESSAGE_TOO_LARGE"
    assert [await produce(kafka, batch(range(count))) for count in (3, 8)] == [0, 3]
    assert are_unchanged(cluster) == [True, False]  # The second is too near the limits.


@pytest.mark.longer
@with_history(kind=KafkaCluster)
async def test_offloaded_batches_are_read(cluster, client):
    await client.admin.create_topic(TOPIC)
    await client.admin.create_subscription(TOPIC, "queue", kind="queue")
    for first in range(0, 20, 5):
        await produce(cluster.connect(), batch(range(first, first + 5)))
    assert are_unchanged(cluster) == [True] * 4
    await offload(cluster, TOPIC)
    await restart(cluster)
    assert await read(client) == await drain(client, TOPIC) == values(range(20))
    kafka, received = cluster.connect(), {}
    async with asyncio.timeout(10):
        while len(received) < 20:
            received |= await fetched(kafka, len(received))
    assert received == by_offset(range(20))


@pytest.mark.longer
@with_clients
async def test_a_salvage_keeps_the_batches(cluster, client):
    await client.admin.create_topic(TOPIC)
    await produce(cluster.connect(), batch(range(5)))
    await checkpoint(cluster, keeps_log=True)
    await produce(cluster.connect(), batch(range(5, 10)))
    assert await salvage(cluster) == []
    assert are_unchanged(cluster) == [True, True]
    assert await read(client) == values(range(10))


class EncryptedKafka(KafkaCluster, Encrypted):
    pass


@pytest.mark.longer
@with_client(nodes=1, kind=EncryptedKafka)
async def test_an_encrypted_node_reads_the_batches_after_a_restart(cluster, client):
    await client.admin.create_topic(TOPIC)
    await produce(cluster.connect(), batch(range(5)))
    await restart(cluster)
    assert cluster.brokers()[0].engine.is_encrypted
    assert await read(client) == values(range(5))
    assert await fetched(cluster.connect()) == by_offset(range(5))
    assert are_unchanged(cluster) == [True]


@pytest.mark.longer
@pytest.mark.parametrize("copy", ["backup", "mirror"])
@two_sites(nodes=1, kind=KafkaCluster)
async def test_a_copy_has_the_same_batches(source, target, *, copy):
    await source.client.admin.create_topic(TOPIC)
    await produce(source.cluster.connect(), batch(range(5)))
    if copy == "mirror":  # It copies what exists, and follows the log from there.
        await target.mirror()
        await target.caught_up()
    await produce(source.cluster.connect(), batch(range(5, 10)))
    if copy == "mirror":
        await target.caught_up()
    else:
        scene = BackupScene(source.cluster, source.client)
        await scene.create()
        assert scene.backup.machine_version >= features.KAFKA_BATCHES, "older clusters refuse it"
        await scene.restore(target.client)
    assert await read(target.client) == values(range(10))
    assert await fetched(target.cluster.connect()) == by_offset(range(10))
    assert are_unchanged(target.cluster) == [True, True]


@with_clients
async def test_a_turn_of_a_reader_counts_the_converted_bytes(cluster, client):
    await client.admin.create_topic(TOPIC)
    codec, body = compressed_forms(plain_records([(1, None, bytes(TURN_BYTES), [])]))["zstd"]
    for _ in range(3):
        await produce(cluster.connect(), kafka_batch(body, 1, 1, codec))
    local = leader_of(cluster, TOPIC)
    limits = ReceiveLimits(MESSAGE_BYTES, accepts_zstd=True)
    assert len(LocalSource(Cursor(0, local.group_id), local, "", limits).take()) == 1
    assert are_unchanged(cluster) == [True] * 3


@both_forms
@with_clients
async def test_a_restored_batch_is_read_although_its_first_records_were_cut_out(
    cluster, client, *, form
):
    await client.admin.create_topic(TOPIC)
    kafka = cluster.connect()
    await produce(kafka, batch(range(5), form))
    await client.admin.delete_records(TOPIC, {0: 2})
    scene = BackupScene(cluster, client)
    await scene.create()
    assert not any(value(1) in data for data in scene.store.data.values())
    await client.admin.delete_topic(TOPIC)
    await scene.restore(client)
    assert await fetched(kafka, 2) == by_offset(range(2, 5))
    assert await fetched(kafka, 3) == by_offset(range(3, 5))
    assert await read(client) == values(range(2, 5))
