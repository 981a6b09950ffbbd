"""Compares the direct check of a lone record with the check of any batch."""

from itertools import product
from random import Random

import pytest

from node.base.records.groups import GROUP_HEADER_BYTES, JMS_PROTOCOL
from node.base.records.ingest import NUMBER_MAX, BatchLimits, ingest, ingest_lone
from quorumq.v1.records_pb2 import RecordBatch

ORDINARY = [
    {},
    {"key": b""},
    {"key": b"k", "value": b"v" * 100},
    {"value": b"v" * 5_000},
    {"key": b"k", "value": GROUP_HEADER_BYTES * 2_000, "headers": [{"name": "a"}]},
    {"timestamp_ms": 0},
    {"timestamp_ms": NUMBER_MAX},
    {"subject": "é" * 500},
    {"protocol_data": JMS_PROTOCOL + b"x"},
    {"headers": [{"name": "é" * 100, "type": 6}, {"name": "b", "value": b"1"}]},
]
OTHER = [
    {"timestamp_ms": -1},
    {"timestamp_ms": NUMBER_MAX + 1},
    {"subject": "é" * 501},
    {"key": b"k" * 5_000},
    {"dedup_id": "d"},
    {"priority": 1},
    {"delay_ms": 1},
    {"ttl_ms": 1},
    *({"headers": [{"name": name}]} for name in ("", "é" * 101, "quorumq-a", GROUP_HEADER_BYTES)),
    *({"headers": [{"name": "a", "type": kind}]} for kind in (-1, 7)),
]
LIMITS = [
    BatchLimits(),
    BatchLimits(features=0),
    BatchLimits(requires_keys=True),
    BatchLimits(record_bytes_max=100, batch_bytes_max=100),
]


def batch_with(record):
    return RecordBatch(record_count=1, records={"records": [record]}).SerializeToString()


@pytest.mark.parametrize("record", ORDINARY)
def test_an_ordinary_record_is_accepted_directly(record):
    batch = batch_with(record)
    assert ingest_lone(batch, BatchLimits()) == ingest(batch, BatchLimits(), has_producer=False)


@pytest.mark.parametrize("key", [None, b"k"])
def test_no_damage_around_a_large_value_escapes_the_direct_check(key):
    intact = batch_with({"key": key, "value": bytes(5_000), "timestamp_ms": 1})
    accepted = 0
    for position, byte in product([*range(16), -2, -1], range(256)):
        batch = bytearray(intact)
        batch[position] = byte
        if (found := ingest_lone(bytes(batch), BatchLimits())) is not None:
            assert found == ingest(bytes(batch), BatchLimits(), has_producer=False)
            accepted += 1
    assert accepted > 256


def test_a_second_value_after_a_large_one_is_left_to_the_full_check():
    batch = batch_with({"value": bytes(50_000), "timestamp_ms": 1})
    empty_value = b"\x12\x00"
    assert ingest_lone(batch[:-2] + empty_value, BatchLimits()) is None


@pytest.mark.longer
def test_what_is_accepted_directly_gets_the_same_command_from_the_full_check():
    random = Random(1)
    accepted = 0
    for _ in range(10_000):
        batch = bytearray(batch_with(random.choice(ORDINARY) | random.choice(ORDINARY + OTHER)))
        if random.random() < 0.4:
            batch[random.randrange(min(len(batch), 24))] = random.randrange(256)
        if random.random() < 0.2:
            batch += bytes([random.randrange(128), random.randrange(3)])
        limits = random.choice(LIMITS)
        if (found := ingest_lone(bytes(batch), limits)) is not None:
            assert found == ingest(bytes(batch), limits, has_producer=False)
            accepted += 1
    assert accepted > 1_000
