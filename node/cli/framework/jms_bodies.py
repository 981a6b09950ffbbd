"""Shows the bodies of JMS map and stream messages as JSON in tables."""

from __future__ import annotations

import json
import zlib
from contextlib import suppress

from node.protocols.activemq.openwire.errors import MalformedFrame
from node.protocols.activemq.openwire.primitive_maps import read_body
from quorumq import ConsumedRecord, Record

_BODY_BYTES_MAX = 256 << 10
_ID_HEADERS = ("message-id", "JMSMessageID")


def readable_value(record: Record | ConsumedRecord) -> bytes | str | None:
    """Returns any other value unchanged.

    The client library does not report the type of a JMS message. A record therefore counts as a
    map or stream if it has a JMS message id, and all of its value parses as one.
    """
    value = record.value
    is_jms = any(h.name in _ID_HEADERS and str(h.value).startswith("ID:") for h in record.headers)
    if not (is_jms and value and len(value) <= _BODY_BYTES_MAX):
        return value
    body = value
    with suppress(zlib.error):
        inflater = zlib.decompressobj()
        inflated = inflater.decompress(value, _BODY_BYTES_MAX)
        body = inflated if inflater.eof else value
    # Zeros alone would parse as an empty map or as nulls, but are more likely a number.
    for is_map in (True, False) if any(body) else ():
        with suppress(MalformedFrame):
            text = json.dumps(read_body(body, is_map=is_map), ensure_ascii=False, default=_hex)
            return text.encode(errors="backslashreplace").decode()
    return value


def _hex(data: bytes) -> str:
    return f"0x{data.hex()}"
