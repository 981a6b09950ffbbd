"""Every library writes the same bytes for a record, and reads what the others wrote."""

import asyncio
import json
import os
from base64 import b64encode

import grpc.aio

from quorumq.v1 import messaging_pb2, messaging_pb2_grpc, records_pb2
from tests.languages.steps import (
    assert_error,
    in_parallel,
    numbered,
    numbers,
    receive,
    send,
    store,
)
from tests.tidy.source import ROOT

VECTORS = json.loads((ROOT / "proto/quorumq/v1/partitioner.json").read_text())["vectors"]
MIB = 1 << 20
FUTURE_MS = 4_102_444_800_000

# Each HEADER with the bytes that it has on the wire.
HEADERS = [
    ({"name": "bytes", "type": "bytes", "value": b64encode(b"\0\xff").decode()}, b"\0\xff"),
    ({"name": "empty", "type": "bytes", "value": ""}, b""),
    ({"name": "null", "type": "bytes", "value": None}, None),
    ({"name": "größe", "type": "string", "value": "語 😀\0"}, "語 😀\0".encode()),
    ({"name": "bom", "type": "string", "value": "\ufeffa"}, b"\xef\xbb\xbfa"),
    ({"name": "repeated", "type": "string", "value": ""}, b""),
    ({"name": "repeated", "type": "int64", "value": str(-(2**63))}, b"\x80" + bytes(7)),
    ({"name": "repeated", "type": "int64", "value": str(2**63 - 1)}, b"\x7f" + b"\xff" * 7),
    ({"name": "double", "type": "double", "value": -0.5}, b"\xbf\xe0" + bytes(6)),
    ({"name": "whole double", "type": "double", "value": 2.0}, b"\x40" + bytes(7)),
    ({"name": "true", "type": "bool", "value": True}, b"\1"),
    ({"name": "false", "type": "bool", "value": False}, b"\0"),
    ({"name": "time", "type": "timestamp", "value": 2**40}, b"\0\0\1" + bytes(5)),
]
WIRE_TYPES = {
    "bytes": (records_pb2.HEADER_TYPE_BYTES, records_pb2.HEADER_TYPE_UNSPECIFIED),
    "string": (records_pb2.HEADER_TYPE_STRING,),
    "int64": (records_pb2.HEADER_TYPE_INT64,),
    "double": (records_pb2.HEADER_TYPE_DOUBLE,),
    "bool": (records_pb2.HEADER_TYPE_BOOL,),
    "timestamp": (records_pb2.HEADER_TYPE_TIMESTAMP_MS,),
}
SAMPLES = [
    *({"key": key, "value": value} for key in (None, b"", b"k") for value in (None, b"", b"v")),
    {"key": b"\xff\0", "value": bytes(range(256)), "headers": [header for header, _ in HEADERS]},
    {"key": b"k" * 140_000, "value": b"a long key"},
    {"key": None, "value": b"options", "subject": "order.eu.paid", "timestamp_ms": 1_234},
    {"key": None, "value": b"epoch", "timestamp_ms": 0, "expires_at_ms": FUTURE_MS},
    *({"key": b"%d" % number, "value": b"compressible " * 20} for number in range(20)),
]


async def stored_batches(cluster, topic):
    request = messaging_pb2.ReadRequest(topic=topic, accept_codecs=[records_pb2.CODEC_ZSTD])
    async with grpc.aio.insecure_channel(cluster.nodes[1].client_endpoint) as channel:
        responses = messaging_pb2_grpc.MessagingServiceStub(channel).Read(request)
        return [one.delivery.batch async for one in responses if one.HasField("delivery")]


def assert_are_samples(records):
    assert len(records) == len(SAMPLES)
    for record, sample in zip(records, SAMPLES, strict=True):
        defaults = {"headers": [], "subject": "", "priority": 0, "dedup_id": "", "expires_at_ms": 0}
        expected = defaults | {"timestamp_ms": record["append_time_ms"]} | sample
        assert {name: record[name] for name in expected} == expected


async def test_the_partitioner_matches_the_vectors(library):
    for vector in VECTORS:
        sizes = {name: vector[name] for name in ("partitions", "hash_slots")}
        result = await library.adapter.call(
            "partition", key=bytes.fromhex(vector["key_hex"]), **sizes
        )
        assert result["partition"] == vector["partition"], vector


async def test_keys_and_deduplication_ids_choose_the_same_partition_everywhere(libraries, observer):
    vectors = [vector for vector in VECTORS if vector["partitions"] == 7]
    ids = [f"payment-ü{number}" for number in range(30)]
    await observer.admin.create_topic("shared", partitions=7)
    originals = await asyncio.gather(*(observer.send("shared", b"", dedup_id=one) for one in ids))

    async def scenario(library):
        keyed = [{"key": bytes.fromhex(vector["key_hex"])} for vector in vectors]
        results = await library.produce(keyed, topic="shared")
        assert [one["partition"] for one in results] == [one["partition"] for one in vectors]
        results = await library.produce([{"dedup_id": one} for one in ids], topic="shared")
        assert [(one["partition"], one["offset"], one["duplicate"]) for one in results] == [
            (one.partition, one.offset, True) for one in originals
        ]

    await in_parallel(libraries, scenario)


async def test_headers_have_the_specified_encoding(library, cluster):
    await library.create_topic()
    await library.produce([{"headers": [header for header, _ in HEADERS]}])
    ((record,),) = [batch.records.records for batch in await stored_batches(cluster, library.topic)]
    for stored, (header, value) in zip(record.headers, HEADERS, strict=True):
        assert (stored.name, stored.value if stored.HasField("value") else None) == (
            header["name"],
            value,
        )
        assert stored.type in WIRE_TYPES[header["type"]]


async def test_every_library_reads_the_plain_and_compressed_batches_of_every_other(
    libraries, cluster
):
    async def write(library):
        await library.create_topic()
        await library.produce(SAMPLES)
        assert not any(batch.codec for batch in await stored_batches(cluster, library.topic))
        await library.produce(SAMPLES, compression="zstd", linger_ms=50)
        batches = await stored_batches(cluster, library.topic)
        assert any(batch.codec == records_pb2.CODEC_ZSTD for batch in batches)

    async def read(library):
        for writer in libraries:
            records = await library.read_all(topic=writer.topic)
            assert [record["offset"] for record in records] == list(range(2 * len(SAMPLES)))
            assert_are_samples(records[: len(SAMPLES)])
            assert_are_samples(records[len(SAMPLES) :])

    await in_parallel(libraries, write)
    await in_parallel(libraries, read)


async def test_a_consumer_gets_its_share_of_a_compressed_batch(library):
    await library.create_topic()
    await library.subscribe()
    await library.produce(SAMPLES, compression="zstd", linger_ms=50)
    consumer = await library.consumer(window_records=4)
    records = []
    for _ in SAMPLES:
        records.append(await receive(consumer))
        await library.adapter.call("record.settle", token=records[-1]["token"], action="ack")
    assert_are_samples(sorted(records, key=lambda record: record["offset"]))


async def test_delivery_options_arrive(library):
    await library.create_topic()
    await library.produce(
        [
            {"priority": 9, "delay_ms": 60_000, "ttl_ms": 120_000},
            {"deliver_at_ms": FUTURE_MS, "expires_at_ms": FUTURE_MS + 1},
        ]
    )
    await library.produce([{"dedup_id": "a"}])
    relative, absolute, with_id = await library.read_all()
    assert relative["priority"] == 9
    assert relative["deliver_at_ms"] == relative["append_time_ms"] + 60_000
    assert relative["expires_at_ms"] == relative["append_time_ms"] + 120_000
    assert (absolute["deliver_at_ms"], absolute["expires_at_ms"]) == (FUTURE_MS, FUTURE_MS + 1)
    assert with_id["dedup_id"] == "a"


async def test_an_invalid_record_fails_alone(library):
    invalid = [
        {"headers": [{"name": "quorumq-reserved", "type": "string", "value": "a"}]},
        {"headers": [{"name": "", "type": "string", "value": "a"}]},
        {"headers": [{"name": "ü" * 101, "type": "string", "value": "a"}]},
        {"headers": [{"name": "a", "type": "bool", "value": True}] * 1001},
        {"priority": 10},
        {"delay_ms": 2 * 31_536_000_000},
        {"delay_ms": 1, "deliver_at_ms": FUTURE_MS},
        {"subject": "s" * 1001},
        {"dedup_id": "d" * 201},
    ]
    await library.create_topic()
    producer = await library.open("producer", linger_ms=50)
    first, *rejected, too_large, no_partition, last = await send(
        producer,
        [{"value": b"0"}, *invalid, {"value": bytes(MIB)}, {"partition": 1}, {"value": b"1"}],
    )
    for result in rejected:
        assert_error(result["error"], "Argument")
    assert_error(too_large["error"], "InvalidRequest", "RECORD_TOO_LARGE", outcome_known=True)
    assert_error(no_partition["error"], "NotFound", "PARTITION_NOT_FOUND", outcome_known=True)
    assert (first["offset"], last["offset"]) == (0, 1)


async def test_a_record_of_exactly_the_limit_is_stored(library):
    value = os.urandom(MIB - 4)  # The field's tag and length take four bytes.
    await library.create_topic()
    producer = await library.open("producer", compression="zstd")
    fitting, too_large = await send(producer, [{"value": value}, {"value": value + b"x"}])
    assert fitting.get("offset") == 0, fitting
    assert_error(too_large["error"], "InvalidRequest", "RECORD_TOO_LARGE")
    assert [record["value"] for record in await library.read_all()] == [value]


async def test_a_record_above_the_message_limit_is_reported_and_skipped(library):
    await library.create_topic()
    await library.produce([{"value": b"0"}, {"value": os.urandom(70_000)}, {"value": b"2"}])
    reader = await library.open("reader", follow=False, max_message_bytes=65_536)
    before, after = [await reader.call("read", records_max=10) for _ in range(2)]
    assert_error(before["error"], "InvalidRequest", "RECORD_TOO_LARGE")
    assert [[record["offset"] for record in part["records"]] for part in (before, after)] == [
        [0],
        [2],
    ]
    assert after["ended"]


async def test_default_options_receive_the_largest_record(library, observer):
    largest = os.urandom(16 * MIB - 100)
    await library.create_topic(record_bytes_max=16 * MIB)
    await library.subscribe()
    await observer.send(library.topic, largest)
    assert [record["value"] for record in await library.read_all()] == [largest]
    assert (await receive(await library.consumer()))["value"] == largest


async def test_batches_follow_a_limit_that_was_lowered(library, observer):
    await library.create_topic()
    producer = await library.open("producer", linger_ms=50)
    await store(producer, numbered(1))
    await observer.admin.alter_topic(library.topic, record_bytes_max=2048, batch_bytes_max=4096)
    records = [{"value": b"%1000d" % number} for number in range(1, 41)]
    results = await send(producer, [*records[:20], {"value": bytes(3000)}, *records[20:]])
    assert_error(results.pop(20)["error"], "InvalidRequest", outcome_known=True)
    assert [result.get("offset") for result in results] == list(range(1, 41))
    assert numbers(await library.read_all()) == list(range(41))


async def test_batches_respect_the_limits_on_their_record_count(library, observer):
    await library.create_topic()
    producer = await library.open("producer", linger_ms=10_000, batch_bytes_max=400_000)
    await producer.call("bench.produce", records=120_000, value_bytes=0)
    await producer.call("send", records=[{"priority": 1}] * 51_000, wait=False)
    await producer.call("send", records=[{"dedup_id": str(n)} for n in range(2_100)], wait=False)
    await producer.call("flush")
    ends = await observer.admin.list_offsets(library.topic, {0: "latest"})
    assert ends[0].offset == 173_100
