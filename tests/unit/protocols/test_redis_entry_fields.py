"""Tests that fields come back exactly as sent, and what other protocols see of them."""

import json
import struct
from itertools import chain
from random import Random

import pytest

from node.base.records.batches import batch_of
from node.base.records.ingest import BatchLimits, ingest
from node.base.work.steps import completed
from node.partition.redis_groups.ids import ids_of
from node.partition.redis_streams.ids import id_text, pack_ranges
from node.protocols.redis import entry_fields
from node.protocols.redis.entry_fields import (
    converted_fields,
    fields_of,
    fitting_record,
    record_of,
    records_of,
    uniform_fields,
)
from node.protocols.redis.entry_replies import entry_replies
from node.protocols.redis.group_names import parse_entries
from node.protocols.redis.replies import encode
from node.v1.entries_pb2 import EntryPage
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


def _odd_records():
    """Returns records that must not be taken for their neighbours' kind, or shift their fields."""
    form = pb.Record.FromString(plain := record_of([b"a", b"1"])).protocol_data
    built = [
        pb.Record(),
        pb.Record(value=b""),
        pb.Record(key=b"k", value=b"v"),
        pb.Record(value=b"v", timestamp_ms=5, headers=[pb.Header(name="h", value=b"1")]),
        pb.Record(value=b'{"a":"1"}'),
        pb.Record(protocol_data=form),
        *(pb.Record(value=body, protocol_data=form) for body in (b"1", b'"a"', b'"a":"1')),
    ]
    records = [one.SerializeToString() for one in built]
    records += [record_of([word, b"1"]) for word in WORDS]
    return [*records, plain + plain, plain + records[1], record_of([b"a", b"1", b"b", b"2"])]


@pytest.mark.parametrize("name", [b"a", b"value"])
def test_a_page_is_encoded_like_each_of_its_entries(name):
    usual = [record_of([name, b"%d" % 7**n]) for n in range(4)]
    assert uniform_fields(usual) == list(chain.from_iterable(map(fields_of, usual)))
    odd = _odd_records()
    pages = [usual * 70, *([one] * 4 for one in odd)]
    pages += [[*usual[:2], one, other, *usual[2:]] for one in odd for other in [*odd, usual[0]]]
    for records in pages:
        ids = range((6 << 64) - 200, (6 << 64) - 200 + len(records))
        entries = zip(map(id_text, ids), map(fields_of, records), strict=True)
        expected = [b"".join(encode(list(entry), 2)) for entry in entries]
        page = EntryPage(records=records, id_runs=pack_ranges(ids))
        assert completed(entry_replies(page)) == expected


@pytest.mark.parametrize("numbers", [(8, 9, 10), (8, 11, 10), (10, 9, 8), (-2, -1), (-1, 0), (3,)])
def test_ids_are_parsed_whether_or_not_they_are_consecutive(numbers):
    ids = [(5 << 64) + number for number in numbers]
    texts = [id_text(one).encode() for one in ids]
    assert list(ids_of(completed(parse_entries(texts)))) == ids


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
    monkeypatch.setattr(entry_fields, "_CHUNK_BYTES", window)
    monkeypatch.setattr(entry_fields, "_TEXT_BYTES", window)
    monkeypatch.setattr(entry_fields, "_CHUNK_FIELDS", 2)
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
