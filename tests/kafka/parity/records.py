"""Scenarios of Produce, Fetch, ListOffsets and DeleteRecords."""

from __future__ import annotations

import random
from time import time as now_s
from typing import Any

from tests.kafka.parity.batches import (
    CODECS,
    TIME_MS,
    SentRecord,
    altered,
    batch,
    numbered,
    records_in,
)
from tests.kafka.parity.probe import (
    EARLIEST,
    LATEST,
    BrokerProbe,
    Observations,
    error,
    produced,
)
from tests.kafka.waiting import until

_UNUSUAL = {
    "null key and value": SentRecord(None),
    "empty key and value": SentRecord(b"", b""),
    "binary key and value": SentRecord(bytes(range(256)), b"\xff\x00"),
    "repeated headers": SentRecord(headers=[("a", b"1"), ("b", b"2"), ("a", b"3")]),
    "null and empty headers": SentRecord(headers=[("null", None), ("empty", b""), ("", b"x")]),
    "binary header": SentRecord(headers=[("ü", b"\xff\xfe")]),
    "reserved header": SentRecord(headers=[("a", b"1"), ("quorumq-x", b"2"), ("b", b"3")]),
    "long header name": SentRecord(headers=[("n" * 300, b"1")]),
    "many headers": SentRecord(headers=[(f"h{n}", b"1") for n in range(300)]),
    "long key": SentRecord(key=b"k" * 70_000),
    "time zero": SentRecord(time_ms=0),
    "no time": SentRecord(time_ms=-1),
}


def _content(record: Any) -> SentRecord:
    return SentRecord(record.value, record.key, list(record.headers), record.timestamp)


def round_trips(probe: BrokerProbe) -> Observations:
    probe.create()
    for label, record in _UNUSUAL.items():
        result = probe.produce(batch(record))
        if isinstance(result, int):
            fetched = _content(probe.read(result, 1)[0])
            result = "same" if fetched == record._replace(headers=list(record.headers)) else "other"
        yield label, result


def codecs(probe: BrokerProbe) -> Observations:
    probe.create()
    records = [SentRecord(b"value " * 50, b"%d" % n, [("h", b"x")], TIME_MS - n) for n in range(3)]
    for codec in CODECS:
        offset = probe.produce(batch(*records, codec=codec))
        yield codec, (offset, [_content(r) for r in probe.read(offset, 3)] == records)
    yield "zstd in Produce 6", probe.produce(batch(*records, codec="zstd"), version=6)


def versions_of_record_requests(probe: BrokerProbe) -> Observations:
    probe.create()
    for version in range(3, 10):
        yield f"Produce {version}", probe.produce(numbered(2), version)
    for version in range(4, 13):
        yield f"Fetch {version}", [r.offset for r in probe.read(11, 3, version=version)]
    for version in range(1, 7):
        yield f"ListOffsets {version}", probe.offset(LATEST, version)


def produce_errors(probe: BrokerProbe) -> Observations:
    probe.create(configs={"max.message.bytes": "100000"})
    good, noise = numbered(3), random.Random(1).randbytes(150_000)
    compressed = batch(SentRecord(b"a" * 1000), codec="gzip")
    yield "unknown topic", probe.produce(good, topic=f"{probe.name}-none")
    yield "invalid topic", probe.produce(good, topic="a b")
    yield "unknown partition", probe.produce(good, partition=1)
    yield "negative partition", probe.produce(good, partition=-1)
    yield "acks 2", probe.produce(good, acks=2)
    for label, records in {
        "no batch": b"",
        "part of a header": good[:30],
        "truncated batch": good[:-3],
        "wrong checksum": good[:-1] + b"\x01",
        "two batches": good + good,
        "magic 1": altered(good, magic=1),
        "magic 3": altered(good, magic=3),
        "count too high": altered(good, count=4, last_offset_delta=3),
        "count too low": altered(good, count=2, last_offset_delta=1),
        "count zero": altered(good, count=0, last_offset_delta=-1),
        "wrong last offset": altered(good, last_offset_delta=7),
        "unknown codec": altered(good, attributes=5),
        "not gzip": altered(good, attributes=1),
        "damaged gzip": altered(compressed[:-12] + bytes(12)),
        "control batch": altered(good, attributes=0x20),
        "too large": batch(SentRecord(noise)),
    }.items():
        yield label, probe.produce(records)
    yield "nothing was stored", probe.offset(LATEST)


def lenient_produces(probe: BrokerProbe) -> Observations:
    probe.create(configs={"max.message.bytes": "100000"})
    for label, records in {
        "base offset 5": altered(numbered(3), base_offset=5),
        "wrong highest time": altered(numbered(3), max_timestamp=1),
        "large once decompressed": batch(*[SentRecord(b"a" * 50_000)] * 3, codec="gzip"),
        "one large compressed record": batch(SentRecord(b"a" * 3_000_000), codec="gzip"),
        "time in the year 2100": batch(SentRecord(time_ms=4_102_444_800_000)),
    }.items():
        result = probe.produce(records)
        yield label, "stored" if isinstance(result, int) else result


def acks_and_pipelining(probe: BrokerProbe) -> Observations:
    probe.create(2)
    connection = probe.connection
    yield "acks 1", probe.produce(numbered(2), acks=1)
    connection.send("Produce", 9, **probe.produce_fields(numbered(2), acks=0))
    tickets = [
        connection.send("Produce", 9, **probe.produce_fields(numbered(n))) for n in (3, 1, 2)
    ]
    yield "pipelined after acks 0", [produced(connection.receive(ticket)) for ticket in tickets]

    data = [{"index": n, "records": numbered(1)} for n in (0, 7)]
    topics = [{"name": probe.name, "partition_data": data}]
    (topic,) = probe.call("Produce", 9, acks=-1, timeout_ms=30_000, topic_data=topics).responses
    results = [
        (p.index, error(p.error_code), p.base_offset, p.log_append_time_ms, p.log_start_offset)
        for p in topic.partition_responses
    ]
    yield "one good and one bad partition", sorted(results)

    connection.send("Produce", 9, **probe.produce_fields(numbered(1), acks=0, partition=7))
    yield "after a failure with acks 0", probe.produce(numbered(1))


def sequences(probe: BrokerProbe) -> Observations:
    probe.create()
    producer_id, first_epoch = probe.new_producer()
    yield "first epoch", first_epoch

    def send(epoch: int, sequence: int, count: int = 2) -> object:
        return probe.produce(numbered(count, producer=(producer_id, epoch, sequence)))

    yield "first", send(0, 0)
    yield "repeat", send(0, 0)
    yield "next", send(0, 2)
    yield "repeat of an earlier batch", send(0, 0)
    yield "gap", send(0, 9)
    yield "overlap", send(0, 3)
    yield "repeat with another count", send(0, 2, count=1)
    yield "negative sequence", send(0, -1)
    yield "six more", [send(0, sequence) for sequence in range(4, 16, 2)]
    yield "repeat of the fifth last", send(0, 6)
    yield "repeat of the sixth last", send(0, 4)
    yield "new epoch, not at zero", send(1, 16)
    yield "new epoch", send(1, 0)
    yield "old epoch", send(0, 16)
    yield "repeat in the old epoch", send(0, 14)
    yield "skipped epochs", send(5, 0)
    yield "end", probe.offset(LATEST)

    other_id, _ = probe.new_producer()
    yield "ids differ", other_id != producer_id
    yield "new producer, not at zero", probe.produce(numbered(2, producer=(other_id, 0, 2**31 - 3)))
    yield "wrapping batch", probe.produce(numbered(2, producer=(other_id, 0, 2**31 - 1)))
    yield "after the wrap", probe.produce(numbered(2, producer=(other_id, 0, 1)))


def first_batch_out_of_order(probe: BrokerProbe) -> Observations:
    probe.create()
    producer_id, _ = probe.new_producer()
    yield "second batch", probe.produce(numbered(2, producer=(producer_id, 0, 2)))
    yield "first batch", probe.produce(numbered(2, producer=(producer_id, 0, 0)))


def _summary(partition: Any, offset: int = 0) -> tuple[object, ...]:
    if partition.error_code:
        return (error(partition.error_code),)
    offsets = [record.offset for record in records_in(partition.records, offset)]
    limits = partition.log_start_offset, partition.last_stable_offset, partition.high_watermark
    return offsets, *limits


def fetches(probe: BrokerProbe) -> Observations:
    probe.create()
    yield "empty partition", _summary(probe.fetch(0))
    probe.produce(numbered(3))
    probe.produce(numbered(3))
    patient = {"max_wait_ms": 30_000}
    yield "inside a batch", _summary(probe.fetch(4, **patient), 4)
    yield "no wait", _summary(probe.fetch(3), 3)
    yield "read committed", _summary(probe.fetch(3, isolation_level=1, **patient), 3)
    yield "at the end", _summary(probe.fetch(6, max_wait_ms=50))
    yield "beyond the end", _summary(probe.fetch(7, **patient))
    yield "negative offset", _summary(probe.fetch(-1, **patient))
    yield "unknown topic", _summary(probe.fetch(0, topic=f"{probe.name}-none", **patient))
    yield "unknown partition", _summary(probe.fetch(0, partition=1, **patient))
    yield "too few bytes", _summary(probe.fetch(3, min_bytes=10**6, max_wait_ms=500), 3)
    for limit in ("max_bytes", "partition_max_bytes"):
        for size in (0, 1):
            found = records_in(probe.fetch(0, **{limit: size}, **patient).records)
            yield f"{limit} {size}", [record.offset for record in found]
    response = probe.call("Fetch", 12, **probe.fetch_fields(0, session_id=77, session_epoch=3))
    yield "unknown session", error(response.error_code)
    response = probe.call("Fetch", 12, **probe.fetch_fields(0, session_id=0, session_epoch=0))
    yield "new session", (error(response.error_code), response.session_id != 0)
    response = probe.call("Fetch", 12, max_wait_ms=30_000, min_bytes=1, topics=[])
    yield "no topics", (error(response.error_code), response.responses)

    waiting = probe.connect()
    ticket = waiting.send("Fetch", 12, **probe.fetch_fields(6, max_wait_ms=600_000))
    probe.produce(numbered(1))
    yield "woken by a record", _summary(waiting.receive(ticket).responses[0].partitions[0])


def offsets_by_time(probe: BrokerProbe) -> Observations:
    probe.create()
    for label, time_ms in {"earliest": EARLIEST, "latest": LATEST, "time": TIME_MS}.items():
        yield f"{label} of an empty partition", probe.offset(time_ms)
    for times in ((10, 30, 20), (5, 50), (40, 50, 60)):
        probe.produce(batch(*(SentRecord(time_ms=TIME_MS + time) for time in times)))
    yield "earliest", probe.offset(EARLIEST)
    yield "latest", probe.offset(LATEST)
    yield "latest committed", probe.offset(LATEST, isolation_level=1)
    yield "time zero", probe.offset(0)
    for time in (5, 10, 11, 20, 31, 40, 50, 60, 61):
        yield f"time {time}", probe.offset(TIME_MS + time)
    yield "highest time in version 6", probe.offset(-3)
    yield "highest time", probe.offset(-3, version=7)
    yield "unknown topic", probe.offset(LATEST, topic=f"{probe.name}-none")
    yield "unknown partition", probe.offset(LATEST, partition=1)


def deleted_records(probe: BrokerProbe) -> Observations:
    probe.create()
    probe.produce(batch(*(SentRecord(time_ms=TIME_MS + n) for n in range(6))))
    yield "inside a batch", probe.delete_records(2)
    yield "backwards", probe.delete_records(1)
    yield "beyond the end", probe.delete_records(7)
    yield "negative", probe.delete_records(-5)
    yield "unknown partition", probe.delete_records(1, partition=1)
    yield "unknown topic", probe.delete_records(1, topic=f"{probe.name}-none")
    yield "earliest", probe.offset(EARLIEST)
    yield "deleted time", probe.offset(TIME_MS)
    yield "fetch below the start", _summary(probe.fetch(1, max_wait_ms=30_000))
    yield "fetch at the start", _summary(probe.fetch(2, max_wait_ms=30_000), 2)
    yield "all", probe.delete_records(-1)
    yield "fetch after all", _summary(probe.fetch(6), 6)
    yield "produce after all", probe.produce(numbered(1))


def append_times(probe: BrokerProbe) -> Observations:
    def store(data: bytes) -> tuple[int, int]:
        response = probe.call("Produce", 9, **probe.produce_fields(data))
        (stored,) = response.responses[0].partition_responses
        assert stored.error_code == 0, stored
        return stored.base_offset, stored.log_append_time_ms

    probe.create(configs={"message.timestamp.type": "LogAppendTime"})
    future = SentRecord(headers=[("", b"hidden")], time_ms=4_102_444_800_000)
    repeated = numbered(2, producer=(*probe.new_producer(), 0))
    sent = {"plain": numbered(3), "gzip": numbered(3, codec="gzip"), "idempotent": repeated}
    sent |= {"odd times": batch(future, SentRecord(None, time_ms=-1))}
    for label, data in sent.items():
        offset, time_ms = store(data)
        records = probe.read(offset, 2)
        yield (
            label,
            [(r.timestamp_type, r.timestamp - time_ms, r.value, r.headers) for r in records],
        )
        yield f"{label}: is recent", abs(time_ms / 1000 - now_s()) < 60
        yield f"{label}: search", probe.offset(time_ms) == ("NONE", offset, time_ms)
        until(lambda time_ms=time_ms: now_s() * 1000 > time_ms + 2)
    yield "later", probe.offset(time_ms + 1)
    yield "highest", probe.offset(-3, version=7) == ("NONE", offset, time_ms)
    yield "repeat", store(repeated) == (6, probe.read(6, 1)[0].timestamp)
    config = {"name": "message.timestamp.type", "config_operation": 0, "value": "CreateTime"}
    resources = [{"resource_type": 2, "resource_name": probe.name, "configs": [config]}]
    probe.call("IncrementalAlterConfigs", 1, resources=resources)
    offset, _ = until(lambda: store(batch()), lambda stored: stored[1] == -1)
    old, new = probe.read(0, 1)[0], probe.read(offset, 1)[0]
    yield "after a change", (old.timestamp_type, new.timestamp_type, new.timestamp)


def racks(probe: BrokerProbe) -> Observations:
    """No replica is in the client's rack, so the leader serves it."""
    probe.create()
    probe.produce(numbered(2))
    for offset in (0, 2, 3):
        found = probe.fetch(offset, rack_id="nowhere", max_wait_ms=100)
        yield f"offset {offset}", (_summary(found, offset), found.preferred_read_replica)


def compacted_topics(probe: BrokerProbe) -> Observations:
    probe.create(configs={"cleanup.policy": "compact"})
    yield "key", probe.produce(batch(SentRecord(key=b"k")))
    yield "tombstone", probe.produce(batch(SentRecord(None, b"k")))
    yield "empty key", probe.produce(batch(SentRecord(key=b"")))
    yield "no key", probe.produce(batch(SentRecord(key=b"k"), SentRecord()))
    yield "delete records", probe.delete_records(1)


SCENARIOS = (
    round_trips,
    codecs,
    versions_of_record_requests,
    produce_errors,
    lenient_produces,
    acks_and_pipelining,
    sequences,
    first_batch_out_of_order,
    fetches,
    offsets_by_time,
    deleted_records,
    append_times,
    racks,
    compacted_topics,
)
