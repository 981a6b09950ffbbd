"""Converts records to and from JSON, in the format of `quorumq -o jsonl read`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from node.api.records import (
    ADAPTED_PRIORITY_MAX,
    HEADERS_MAX,
    PRIORITY_MAX,
    DeliveredRecord,
    decode_delivery,
)
from node.base.key_hash_text import KEY_HASHES
from node.base.rpc.errors import bad_request
from node.protocols.http import json_input
from node.protocols.http.json_input import NUMBER_MAX, JsonObject
from node.protocols.http.proto_json import base64_json, double_json
from node.v1 import wire_pb2 as wire
from quorumq import records
from quorumq.v1 import records_pb2 as pb
from quorumq.v1.admin_pb2 import KEY_HASH_UNSPECIFIED, KeyHash

ENCODINGS = ("text", "base64")
HEADER_TYPES = {name.removeprefix("HEADER_TYPE_"): number for name, number in pb.HeaderType.items()}
TIME_FIELDS = ("timestamp_ms", "deliver_at_ms", "delay_ms", "expires_at_ms", "ttl_ms")
# These describe a stored record. They are ignored, so that what was read can be produced again.
ASSIGNED_FIELDS = (
    *("topic", "partition", "offset", "append_time_ms"),
    *("delivery_count", "failed_attempts", "receipt"),
)
_RECORD_FIELDS = frozenset(
    ("key", "key_base64", "value", "value_base64", "headers", "subject", "dedup_id", "priority")
).union(TIME_FIELDS, ASSIGNED_FIELDS, ["key_hash", "protocol_data_base64"])
_HEADER_FIELDS = ("name", "value", "value_base64", "type")
_TYPE_NAMES = {number: name for name, number in HEADER_TYPES.items()}
_RAW_TYPES = ("BYTES", "UNSPECIFIED")
_IMPLIED_TYPES = {str: "STRING", bool: "BOOL", int: "INT64", float: "DOUBLE"}


def parse_record(document: object, path: str) -> pb.Record:
    """Raises RequestRefused."""
    fields = json_input.as_object(document, path, _RECORD_FIELDS)
    if "value" not in fields and "value_base64" not in fields:
        raise bad_request(f"{path}.value", "is missing; use null for a record without a value")
    record = pb.Record(
        key=_parse_bytes(fields, "key", path),
        value=_parse_bytes(fields, "value", path),
        headers=parse_headers(fields.get("headers"), f"{path}.headers"),
        protocol_data=_parse_bytes(fields, "protocol_data", path),
    )
    priority_max = ADAPTED_PRIORITY_MAX if record.protocol_data else PRIORITY_MAX
    given = {name: value for name, value in fields.items() if value is not None}
    for one, other in (("deliver_at_ms", "delay_ms"), ("expires_at_ms", "ttl_ms")):
        if one in given and other in given:
            raise bad_request(f"{path}.{other}", f"cannot be set together with {one}")
    for name, value in given.items():
        if name in ("subject", "dedup_id"):
            setattr(record, name, json_input.as_text(value, f"{path}.{name}"))
        elif name == "priority":
            record.priority = json_input.as_integer(value, f"{path}.{name}", 0, priority_max)
        elif name in TIME_FIELDS:
            least = -NUMBER_MAX if name == "timestamp_ms" else 0
            setattr(record, name, json_input.as_integer(value, f"{path}.{name}", least))
    return record


def parse_key_hash(document: object, path: str) -> KeyHash:
    """Returns the hash of the topic from which a record was read. Raises RequestRefused."""
    name = json_input.as_object(document, path, _RECORD_FIELDS).get("key_hash")
    if name is None:
        return KEY_HASH_UNSPECIFIED
    return KEY_HASHES[json_input.as_choice(name, f"{path}.key_hash", KEY_HASHES)]


def parse_headers(document: object, path: str) -> list[pb.Header]:
    """Accepts an array of headers, or an object that maps names to values."""
    if document is None:
        return []
    if isinstance(document, dict):
        document = [{"name": name, "value": value} for name, value in document.items()]
    items = json_input.as_array(document, path, 0, HEADERS_MAX)
    return [_parse_header(item, f"{path}[{index}]") for index, item in enumerate(items)]


def _parse_bytes(fields: JsonObject, name: str, path: str) -> bytes | None:
    text = fields.get(name)
    encoded = fields.get(f"{name}_base64")
    if encoded is None:
        return None if text is None else json_input.as_utf8(text, f"{path}.{name}")
    if text is not None:
        raise bad_request(f"{path}.{name}_base64", f"cannot be set together with {name}")
    return json_input.as_base64(encoded, f"{path}.{name}_base64")


def _parse_header(document: object, path: str) -> pb.Header:
    fields = json_input.as_object(document, path, _HEADER_FIELDS)
    name = json_input.as_text(fields.get("name"), f"{path}.name")
    value = fields.get("value")
    at = f"{path}.value"
    if isinstance(value, list | dict):
        raise bad_request(at, "cannot be an array or an object")
    kind = _IMPLIED_TYPES.get(type(value), "BYTES")
    if fields.get("type") is not None:
        kind = json_input.as_choice(fields["type"], f"{path}.type", HEADER_TYPES)
    if value is None or kind in (*_RAW_TYPES, "STRING") or fields.get("value_base64") is not None:
        value = _parse_bytes(fields, "value", path)
        if value is not None and kind == "UNSPECIFIED":
            value = records.UntypedBytes(value)
    elif kind == "BOOL":
        value = json_input.as_boolean(value, at)
    elif kind == "DOUBLE":
        value = json_input.as_double(value, at)
    else:
        value = json_input.as_integer(value, at, -(1 << 63), (1 << 63) - 1)
    try:
        return records.encoded_header(records.Header(name, value, HEADER_TYPES[kind]))
    except ValueError:
        text = "must have 1 to 200 bytes, and must not start with quorumq-"
        raise bad_request(f"{path}.name", text) from None


def records_json(
    topic: str, deliveries: Iterable[wire.Delivery], encoding: str
) -> list[JsonObject]:
    """Returns the delivered records. With the encoding `text`, only binary data is in base64."""
    return [
        record_json(topic, delivery, delivered, encoding)
        for delivery in deliveries
        for delivered in decode_delivery(delivery)
    ]


def record_json(
    topic: str, delivery: wire.Delivery, delivered: DeliveredRecord, encoding: str
) -> JsonObject:
    record = records.record_of(
        delivered.record,
        topic=topic,
        partition=delivery.partition,
        offset=delivered.offset,
        append_time_ms=delivery.append_time_ms,
    )
    fields: JsonObject = {
        "topic": topic,
        "partition": record.partition,
        "offset": record.offset,
        **_bytes_json("key", record.key, encoding),
        **_bytes_json("value", record.value, encoding),
        "headers": [_header_json(header, encoding) for header in record.headers],
        "subject": record.subject,
        "priority": record.priority,
        "timestamp_ms": record.timestamp_ms,
        "append_time_ms": record.append_time_ms,
    }
    for name in ("dedup_id", "deliver_at_ms", "expires_at_ms"):
        if value := getattr(record, name):
            fields[name] = value
    if record.protocol_data:
        fields["protocol_data_base64"] = base64_json(record.protocol_data)
    if delivered.receipt:
        fields["delivery_count"] = delivered.delivery_count
        fields["failed_attempts"] = delivered.failed_attempts
        fields["receipt"] = delivered.receipt
    return fields


def _bytes_json(name: str, value: bytes | None, encoding: str) -> dict[str, str | None]:
    if value is None:
        return {name: None}
    if encoding == "text":
        try:
            return {name: value.decode()}
        except UnicodeDecodeError:
            pass
    return {f"{name}_base64": base64_json(value)}


def _header_json(header: records.Header, encoding: str) -> JsonObject:
    kind = _TYPE_NAMES.get(header.type, "BYTES")
    value: Any = header.value
    if isinstance(value, bytes):
        # Bytes that do not fit their declared type must not look like a value of that type.
        shown = _bytes_json("value", value, encoding if kind in _RAW_TYPES else "base64")
        return {"name": header.name, **shown, "type": kind}
    if isinstance(value, float):
        value = double_json(value)
    elif isinstance(value, int) and abs(value) > NUMBER_MAX:
        value = str(value)  # JavaScript would round it.
    return {"name": header.name, "value": value, "type": kind}
