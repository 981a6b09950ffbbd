"""Converts AMQP messages to and from the JSON of the management API."""

from __future__ import annotations

import struct
from base64 import b64encode
from contextlib import suppress

from node.base.rpc.errors import bad_request
from node.protocols.amqp.json_tables import json_value
from node.protocols.amqp.messages import OutgoingMessage
from node.protocols.amqp.properties import (
    FIXED_SIZES,
    SHORT_STRING_BYTES_MAX,
    BasicProperty,
    PropertyValues,
    join_properties,
    split_properties,
    within_frame,
)
from node.protocols.amqp.tables import decode_table, encode_fields
from node.protocols.http import json_input
from node.protocols.http.json_input import JsonObject

_FLAGS = {flag.name.lower(): flag for flag in BasicProperty}


def short_string(value: object, path: str) -> bytes:
    data = json_input.as_utf8(value, path)
    if len(data) > SHORT_STRING_BYTES_MAX:
        raise bad_request(path, f"has more than {SHORT_STRING_BYTES_MAX} bytes")
    return data


def encoded_properties(given: object) -> bytes:
    """Encodes the JSON properties for AMQP. Erlang and PHP write an empty table as a list."""
    values: PropertyValues = {}
    for name, value in json_input.as_object(given or {}, "properties", _FLAGS).items():
        flag = _FLAGS[name]
        path = f"properties.{name}"
        if value is None:
            continue
        if flag is BasicProperty.HEADERS:
            values[flag] = _encoded_headers(value or {}, path)
        elif size := FIXED_SIZES.get(flag):
            values[flag] = json_input.as_integer(value, path, 0, 256**size - 1).to_bytes(size)
        else:
            values[flag] = short_string(value, path)
    return join_properties(values)


def _encoded_headers(table: object, path: str) -> bytes:
    if not isinstance(table, dict):
        raise bad_request(path, "must be an object")
    try:
        encoded = encode_fields(table)
    except ValueError, OverflowError, struct.error:
        raise bad_request(path, "has a name or a value that AMQP cannot encode") from None
    if within_frame([encoded]) != encoded:
        raise bad_request(path, "must fit into an AMQP frame")
    return encoded


def message_item(message: OutgoingMessage, *, encoding: str, truncate: int) -> JsonObject:
    # The address consists of the exchange and the routing key, each after a byte for its length.
    exchange_end = 1 + message.address[0]
    return {
        "exchange": message.address[1:exchange_end].decode(),
        "routing_key": message.address[exchange_end + 1 :].decode(),
        "properties": _shown_properties(message.properties),
        "payload_bytes": len(message.body),
        **_payload(message.body[:truncate], encoding),
    }


def _payload(body: bytes, encoding: str) -> JsonObject:
    if encoding == "auto":
        with suppress(UnicodeDecodeError):
            return {"payload": body.decode(), "payload_encoding": "string"}
    return {"payload": b64encode(body).decode(), "payload_encoding": "base64"}


def _shown_properties(encoded: bytes) -> JsonObject:
    shown: JsonObject = {}
    for flag, data in split_properties(encoded).items():
        if flag is BasicProperty.HEADERS:
            shown["headers"] = json_value(decode_table(data), depth=-1)
        elif flag in FIXED_SIZES:
            shown[flag.name.lower()] = int.from_bytes(data)
        else:
            shown[flag.name.lower()] = json_value(data)
    return shown
