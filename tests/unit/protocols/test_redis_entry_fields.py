"""Tests that fields come back exactly as sent, and what other protocols see of them."""

import json
import struct
from itertools import chain
from random import Random

import pytest

from node.base.records.batches import batch_of
from node.base.records.ingest import BatchLimits, ingest
from node.base.work.steps import completed
from node.protocols.redis import entry_fields
from node.protocols.redis.entry_fields import (
    converted_fields,
    fields_of,
    fitting_record,
    record_of,
    records_of,
)
from quorumq.v1 import records_pb2 as pb

WORDS = [b"value", b"key", b"a", b"", b'"', b"\\", b"\n", b"\xff", b"\xc3", b"\xa4", b"%b"]
WORDS += ["ä\u2028".encode(), b"quorumq-x", b"n" * 201, b"\xed\xa0\x80"]


def test_any_fields_are_restored_from_a_valid_record():
    random = Random(1)
    lists = [random.choices(WORDS, k=2 * random.randint(1, 4)) for _ in range(2_000)]
    lists.append([b"value", b"v", *[b"many", b"\xff"] * 1_500])
    records = list(map(record_of, lists))
    assert list(map(fields_of, records)) == lists
    ingest(batch_of(records), BatchLimits(), has_producer=False)


def test_entries_become_the_same_records_together_as_singly():
    for word in WORDS:
        for entries in ([[word, b"1"], [word, b"2"]], [[b"a", b"1"], [b"a", word]]):
            assert records_of(entries) == list(map(record_of, entries))
        entries = [[b"a", b"1"], [b"a", b"2", word, b"3"]]
        assert records_of(entries) == list(map(record_of, entries))


def test_the_fields_value_and_key_are_those_of_the_record_and_others_are_headers():
    record = pb.Record.FromString(record_of([b"n", b"1", b"value", b"v", b"key", b"k"]))
    assert (record.key, record.value) == (b"k", b"v")
    assert list(record.headers) == [pb.Header(name="n", value=b"1", type=pb.HEADER_TYPE_STRING)]
    assert record_of([b"value", b"v"]) == pb.Record(value=b"v").SerializeToString()


def test_text_fields_without_a_value_become_a_json_object():
    record = pb.Record.FromString(record_of([b"key", b"k", b"say", '"ä"\n'.encode()]))
    assert (record.key, json.loads(record.value)) == (b"k", {"key": "k", "say": '"ä"\n'})


def test_a_record_of_another_protocol_has_its_key_value_and_headers_as_text():
    record = pb.Record(key=b"k", value=b"v", protocol_data=b"\x01sqs")
    record.headers.add(name="n", value=struct.pack(">q", -5), type=pb.HEADER_TYPE_INT64)
    record.headers.add(name="x", value=struct.pack(">d", 0.5), type=pb.HEADER_TYPE_DOUBLE)
    record.headers.add(name="b", value=b"\x01", type=pb.HEADER_TYPE_BOOL)
    assert fields_of(record.SerializeToString()) == b"key k value v n -5 x 0.5 b true".split()
    assert fields_of(b"") == [b"value", b""]


@pytest.mark.parametrize("fields", [[b"a", b"1"], [b"a", b"1", b"value", b"v"]])
def test_the_headers_of_a_dead_letter_follow_the_fields(fields):
    record = pb.Record.FromString(record_of(fields))
    record.headers.add(name="quorumq-dead-letter-reason", value=b"why")
    assert fields_of(record.SerializeToString()) == [*fields, b"quorumq-dead-letter-reason", b"why"]


@pytest.mark.parametrize("form", [b"J", b"Lh", b"Lvv", b"Lx\x00", b"L?", b"L"])
@pytest.mark.parametrize("value", [b"plain", b'"odd"', b'{"a\\n": 1}', b"[\\"])
def test_a_record_that_contradicts_its_protocol_data_is_read_as_a_plain_one(form, value):
    record = pb.Record(value=value, protocol_data=b"\x04" + form)
    assert fields_of(record.SerializeToString()) == [b"value", value]


@pytest.mark.parametrize("window", [12, 13, 1_000])
def test_steps_give_the_same_records_and_fields_wherever_they_end(window, monkeypatch):
    monkeypatch.setattr(entry_fields, "_RUN_BYTES", window)
    monkeypatch.setattr(entry_fields, "_TEXT_BYTES", window)
    monkeypatch.setattr(entry_fields, "_RUN_FIELDS", 2)
    random, texts = Random(window), [*WORDS[2:7], b"\0", b"\1", b"\\u0041", "ä€".encode()]
    for _ in range(300):
        words = random.choice([texts, texts, WORDS])
        lengths = random.choices([1, 1, 9], k=2 * random.randint(1, 4))
        fields = [b"".join(random.choices(words, k=length)) for length in lengths]
        record = completed(fitting_record(fields, 1 << 20))
        assert record == record_of(fields)
        assert list(chain(*completed(converted_fields(record, list)))) == fields


@pytest.mark.parametrize("byte", [b"\0", b'"', b"\n", b"a", b"\xff"])
@pytest.mark.parametrize("name", [b"data", b"key"])
def test_whether_an_entry_fits_does_not_depend_on_its_bytes(name, byte):
    fields = [name, byte * 970]
    record = completed(fitting_record(fields, 1_000))
    assert len(record) <= 1_000
    assert fields_of(record) == fields
    usual = record_of(fields)
    assert completed(fitting_record(fields, len(usual))) == usual
