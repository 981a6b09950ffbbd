"""Tables show the bodies of JMS map and stream messages as JSON, and leave other values alone."""

import zlib

import pytest

from node.cli.messages.read import readable_value
from node.protocols.activemq.openwire.primitive_maps import write_map
from quorumq import Header, Record

MAP = write_map({"city": "Z\u00fcrich", "count": 2**60, "raw": b"\x00\xff", "none": None})
MAP_JSON = '{"city": "Z\u00fcrich", "count": 1152921504606846976, "raw": "0x00ff", "none": null}'
STREAM = b"\x01\x01" + b"\x05\x00\x00\x00\x07" + b"\x0c\x00\x00\x00\x01\x09\x00\x02ok"
STREAM_JSON = '[true, 7, ["ok"]]'


def shown(value, message_id="ID:host-1:1:1:1"):
    return readable_value(Record("t", 0, 0, None, value, (Header("message-id", message_id),), 0, 0))


@pytest.mark.parametrize("pack", [bytes, zlib.compress])
@pytest.mark.parametrize(("body", "text"), [(MAP, MAP_JSON), (STREAM, STREAM_JSON)])
def test_maps_and_streams_become_json(pack, body, text):
    assert shown(pack(body)) == text
    assert shown(pack(body), "4711") == pack(body)


@pytest.mark.parametrize(
    "value",
    [None, b"", b"text", b"\nline", bytes(8), MAP[:-1], MAP + b"?", zlib.compress(b"\1" * 10**6)],
    ids=range(8),
)
def test_other_values_stay_as_they_are(value):
    assert shown(value) == value
