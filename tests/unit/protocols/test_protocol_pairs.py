"""A message keeps its body, key, text headers and time between any two protocols."""

from types import SimpleNamespace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from node.messaging.routing.hashing import hashed_value
from node.protocols.amqp10 import messages as amqp10
from node.protocols.amqp10.sections import Properties, parse_message
from node.protocols.redis import entry_fields
from tests.unit.protocols.conversions import PROTOCOLS, from_amqp

# Under these names, a protocol carries the key or the body.
OWN_NAMES = {"amqp": {"x-key"}, "amqp10": {"x-key"}, "redis": {"key", "value"}}
# SQS allows the fewest characters and names.
TEXTS = st.text(st.characters(categories=["L", "N", "P", "S", "Zs"]), min_size=1)
NAMES = st.from_regex(r"h[a-z0-9_-]{0,8}", fullmatch=True) | st.sampled_from(
    ["key", "value", "x-key", "body", "payload", "data", "x-trace"]
)


@pytest.mark.parametrize("writer", PROTOCOLS)
@given(body=TEXTS, headers=st.dictionaries(NAMES, TEXTS, max_size=5))
@example(body="body", headers={"key": "k", "value": "v", "x-key": "x", "long": "é" * 3_000})
def test_every_reader_gets_text_headers_beside_the_body_and_the_key(writer, body, headers):
    headers = {name: headers[name] for name in headers.keys() - OWN_NAMES.get(writer, set())}
    write, _ = PROTOCOLS[writer]
    record = write(body.encode(), headers)
    for reader, (_, read) in PROTOCOLS.items():
        seen = read(record)
        assert seen.body == body.encode(), reader
        assert seen.key in (("jobs", b"jobs") if writer == "mqtt" else (None,)), reader
        for name, text in headers.items():
            is_taken = name in OWN_NAMES.get(reader, ())
            if reader == "amqp10" and writer in ("jms", "stomp"):
                is_taken = False  # As in ActiveMQ, the key of such a message is its group.
            assert seen.headers.get(f"header.{name}" if is_taken else name) == text, reader


@pytest.mark.parametrize("names", ["value value", "key value key", "value key key"])
def test_a_redis_entry_keeps_its_repeated_names(names):
    fields = [part for n, name in enumerate(names.split()) for part in (name.encode(), b"%d" % n)]
    assert entry_fields.fields_of(entry_fields.record_of(fields)) == fields


@pytest.mark.parametrize(
    ("timestamp", "expected_ms"),
    [
        (1_800_000_000, 1_800_000_000_000),
        (1_800_000_000_123, 1_800_000_000_123),
        (1_800_000_000_123_456, None),
        (50_000_000_000, None),
    ],
)
def test_an_amqp_timestamp_is_in_seconds_or_milliseconds_or_is_no_time(timestamp, expected_ms):
    record = from_amqp(b"", {}, timestamp=timestamp)
    assert (record.timestamp_ms if record.HasField("timestamp_ms") else None) == expected_ms
    assert parse_message(amqp10.outgoing(record)).properties.creation_time == expected_ms
    assert timestamp.to_bytes(8) in record.protocol_data
    if expected_ms:
        exchange = SimpleNamespace(hash_header="", hash_property="timestamp")
        assert hashed_value(exchange, "", tuple, lambda: record) == b"%d" % timestamp


def test_an_amqp10_creation_time_in_microseconds_does_not_date_the_record():
    payload = Properties(creation_time=1_800_000_000_123_456).encode()
    assert not amqp10.envelope_of(payload).record.HasField("timestamp_ms")
