"""Parses the records that `quorumq -o jsonl read` prints (see `output.record_dict`)."""

from __future__ import annotations

import base64
import json
from typing import Any, NamedTuple, TypeVar

from quorumq import Header, RecordOptions
from quorumq.v1 import records_pb2

T = TypeVar("T")

# These describe the stored copy of a record, so the destination assigns new values.
_ASSIGNED_FIELDS = ("topic", "offset", "append_time_ms", "delivery_count", "failed_attempts")
_TYPE_NAMES: dict[type, str] = {str: "a string", int: "an integer", list: "an array"}
_HEADER_TYPES = {
    name.removeprefix("HEADER_TYPE_"): number for name, number in records_pb2.HeaderType.items()
}
_TEXT_HINT = "to store each line as a value, omit --input jsonl"


class InputRecord(NamedTuple):
    """A record to produce. `partition` is the one that it was read from."""

    key: bytes | None
    value: bytes | None
    headers: list[Header]
    partition: int | None
    timestamp_ms: int | None
    dedup_id: str | None
    options: RecordOptions


def parse_record(line: bytes) -> InputRecord:
    """Raises ValueError for invalid input, including unknown fields, whose data would be lost."""
    fields = _parse_object(line)
    has_value = "value" in fields or "value_base64" in fields
    record = InputRecord(
        key=_pop_bytes(fields, "key"),
        value=_pop_bytes(fields, "value"),
        headers=_pop_headers(fields),
        partition=_pop(fields, "partition", int),
        timestamp_ms=_pop(fields, "timestamp_ms", int),
        dedup_id=_pop(fields, "dedup_id", str) or None,
        options=RecordOptions(
            subject=_pop(fields, "subject", str) or "",
            priority=_pop(fields, "priority", int) or 0,
            deliver_at_ms=_pop(fields, "deliver_at_ms", int) or None,
            expires_at_ms=_pop(fields, "expires_at_ms", int) or None,
        ),
    )
    if unknown := [name for name in fields if name not in _ASSIGNED_FIELDS]:
        raise ValueError(f"unknown field {unknown[0]!r}; {_TEXT_HINT}")
    if not has_value:
        raise ValueError("the field 'value' is missing; use null for a record without a value")
    if record.partition is not None and record.partition < 0:
        raise ValueError("'partition' must not be negative")
    return record


def _parse_object(line: bytes) -> dict[str, Any]:
    try:
        fields = json.loads(line.decode())
    except UnicodeDecodeError:
        raise ValueError("the line is not valid UTF-8; name its encoding with --encoding") from None
    except json.JSONDecodeError as error:
        raise ValueError(
            f"expected one JSON object per line ({error.msg}: column {error.colno})"
        ) from None
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    if not isinstance(fields, dict):
        raise ValueError(f"expected one JSON object per line; {_TEXT_HINT}")
    return fields


def _pop(fields: dict[str, Any], name: str, kind: type[T]) -> T | None:
    value = fields.pop(name, None)
    if value is None:
        return None
    if kind is int and isinstance(value, float) and value.is_integer():
        value = int(value)  # pandas writes 3.0 in an integer column that has missing values.
    if not isinstance(value, kind) or isinstance(value, bool):
        raise ValueError(f"{name!r} must be {_TYPE_NAMES[kind]} or null")
    return value


def _pop_bytes(fields: dict[str, Any], name: str) -> bytes | None:
    text, encoded = _pop(fields, name, str), _pop(fields, f"{name}_base64", str)
    if encoded is None:
        return None if text is None else text.encode()
    if text is not None:
        raise ValueError(f"{name!r} and '{name}_base64' cannot both be set")
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError:
        raise ValueError(f"'{name}_base64' is not valid base64") from None


def _pop_headers(fields: dict[str, Any]) -> list[Header]:
    if isinstance(fields.get("headers"), dict):
        pairs = fields.pop("headers").items()
        return [_header({"name": name, "value": value}) for name, value in pairs]
    return [_header(item) for item in _pop(fields, "headers", list) or ()]


def _header(fields: object) -> Header:
    if not isinstance(fields, dict) or (name := _pop(fields, "name", str)) is None:
        raise ValueError("each header must be an object with a 'name' and a 'value'")
    kind = (_pop(fields, "type", str) or "UNSPECIFIED").upper()
    if kind not in _HEADER_TYPES:
        raise ValueError(f"the type of header {name!r} must be one of {', '.join(_HEADER_TYPES)}")
    is_bytes = kind == "BYTES" or "value_base64" in fields
    value: Any = _pop_bytes(fields, "value") if is_bytes else fields.pop("value", None)
    if isinstance(value, list | dict):
        raise ValueError(f"the value of header {name!r} cannot be an array or an object")
    if kind == "DOUBLE" and isinstance(value, str | int):
        value = float(str(value))
    if fields:
        raise ValueError(f"unknown field {next(iter(fields))!r} in header {name!r}")
    return Header(name, value, _HEADER_TYPES[kind])
