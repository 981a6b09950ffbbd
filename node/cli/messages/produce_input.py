"""Turns the input lines of `quorumq produce` into records, according to --input."""

from __future__ import annotations

import base64
import json
import os
import re
from dataclasses import dataclass
from typing import Any, NamedTuple

import click

from node.base.key_hash_text import KEY_HASHES
from node.cli.framework import failures
from node.cli.messages.key_partitions import KeyPartitions
from quorumq import Header, Producer, RecordFuture, RecordOptions
from quorumq.records import UntypedBytes, encoded_header
from quorumq.v1 import records_pb2
from quorumq.v1.admin_pb2 import KEY_HASH_UNSPECIFIED, KeyHash

_ESCAPE = re.compile(rb"\\(x[0-9A-Fa-f]{2}|u[0-9A-Fa-f]{4}|[0-3][0-7]{2}|[0tnrfv\\])")
_RESERVED_HEADER_PREFIX = "quorumq-"


# These describe the stored copy of a record, so the destination assigns new values.
_ASSIGNED_FIELDS = ("topic", "offset", "append_time_ms", "delivery_count", "failed_attempts")
_TYPE_NAMES: dict[type, str] = {str: "a string", int: "an integer", list: "an array"}
_HEADER_TYPES = {
    name.removeprefix("HEADER_TYPE_"): number for name, number in records_pb2.HeaderType.items()
}
_TEXT_HINT = "to store each line as a value, omit --input jsonl"


@dataclass(frozen=True, slots=True)
class ProduceSettings:
    """The options of `quorumq produce`, and the partition count of its topic."""

    key: bytes | None
    key_separator: bytes | None
    headers: list[tuple[str, str]]
    options: RecordOptions | None  # None selects the producer's fast path.
    partition: int | None
    rate: float | None
    compression: str | None
    shows_progress: bool
    input_format: str = "text"
    encoding: str | None = None
    keep_partitions: bool = False
    drop_reserved_headers: bool = False
    drop_protocol_data: bool = False
    tombstones: bool = False
    topic_partitions: int = 1

    def __post_init__(self) -> None:
        is_jsonl = self.input_format == "jsonl"
        if is_jsonl and self.key_separator is not None:
            raise click.UsageError("--key-separator cannot be used with --input jsonl")
        for name in ("keep_partitions", "drop_reserved_headers", "drop_protocol_data"):
            if getattr(self, name) and not is_jsonl:
                raise click.UsageError(f"--{name.replace('_', '-')} requires --input jsonl")
        if self.keep_partitions and self.partition is not None:
            raise click.UsageError("--keep-partitions cannot be used with --partition")
        if self.input_format == "raw" and self.encoding is not None:
            raise click.UsageError("--encoding cannot be used with --input raw")
        if self.tombstones and (is_jsonl or self.key is not None or self.key_separator is not None):
            raise click.UsageError(
                "--tombstones takes each line as a key, so it cannot be used with --key,"
                " --key-separator or --input jsonl"
            )

    def keyed(self, line: bytes) -> tuple[bytes | None, bytes | None]:
        """Returns the key and the value of a line."""
        if self.tombstones:
            return line, None
        if self.key_separator is None:
            return self.key, line
        before, separator, after = line.partition(self.key_separator)
        return (before, after) if separator else (self.key, line)


def parse_separator(text: str) -> bytes:
    """Expands backslash escapes. A backslash that begins no escape stands for itself."""

    def expand(match: re.Match[bytes]) -> bytes:
        encoding = "utf-8" if match[1].startswith(b"u") else "latin-1"
        return match[0].decode("unicode_escape").encode(encoding, "surrogatepass")

    separator = _ESCAPE.sub(expand, os.fsencode(text))
    if not separator:
        raise click.UsageError("--key-separator is empty")
    if b"\n" in separator:
        raise click.UsageError("--key-separator cannot contain a newline, which ends a record")
    return separator


class TextLineSender:
    """Sends text or raw lines, and warns once about each sign of misread input."""

    def __init__(self, producer: Producer, settings: ProduceSettings, keys: KeyPartitions) -> None:
        self._producer = producer
        self._settings = settings
        self._keys = keys
        self._checks_separator = settings.key_separator is not None
        self._checks_encoding = self._checks_line_ends = settings.input_format == "text"

    async def send(self, line: bytes, number: int) -> tuple[RecordFuture, int]:
        """Returns the record's future and the size of its value."""
        settings = self._settings
        key, value = settings.keyed(line)
        if key is None and self._checks_separator:
            self._checks_separator = False
            separator = os.fsdecode(settings.key_separator or b"")
            failures.warn(
                f"line {number} does not contain the key separator {separator!r};"
                " such lines are stored without a key"
            )
        if self._checks_line_ends and (line if value is None else value).find(b"\r") >= 0:
            self._checks_line_ends = False
            failures.warn(
                f"line {number} contains a carriage return, which is stored as data because the"
                " input has LF line endings (--input raw disables this warning)"
            )
        if self._checks_encoding and not line.isascii():
            self._check_encoding(line, number)
        partition = settings.partition
        if partition is None and key is not None:
            partition = await self._keys.partition_of(key)
        future = self._producer.send(
            value,
            key=key,
            headers=settings.headers,
            partition=partition,
            options=settings.options,
        )
        return future, len(value or b"")

    def _check_encoding(self, line: bytes, number: int) -> None:
        try:
            line.decode()
        except UnicodeDecodeError:
            self._checks_encoding = False
            failures.warn(
                f"line {number} is not valid UTF-8; such lines are stored unchanged. Use --encoding"
                " (for example cp1252) to convert text, or --input raw for binary data"
            )


class JsonLineSender:
    """Sends records given as JSON objects. Command-line options override their fields."""

    def __init__(self, producer: Producer, settings: ProduceSettings, keys: KeyPartitions) -> None:
        self._producer = producer
        self._settings = settings
        self._keys = keys
        given = (settings.options or RecordOptions())._asdict()
        self._overrides = {name: value for name, value in given.items() if value}
        for relative, absolute in (("delay_ms", "deliver_at_ms"), ("ttl_ms", "expires_at_ms")):
            if given[relative] is not None:
                self._overrides[absolute] = None
        self._last_had_dedup_id = False

    async def send(self, line: bytes, number: int) -> tuple[RecordFuture, int]:
        """Returns the record's future and the size of its value. Raises ValueError."""
        record = parse_record(line)
        settings = self._settings
        headers = [h for h in record.headers if not h.name.startswith(_RESERVED_HEADER_PREFIX)]
        if len(headers) < len(record.headers) and not settings.drop_reserved_headers:
            raise ValueError(
                f"only the broker can set headers that begin with {_RESERVED_HEADER_PREFIX!r};"
                " use --drop-reserved-headers to omit them"
            )
        if (record.dedup_id is not None) != self._last_had_dedup_id:
            # The producer batches records with and without an id separately, in no mutual order.
            await self._producer.flush()
            self._last_had_dedup_id = record.dedup_id is not None
        key = record.key if settings.key is None else settings.key
        options = record.options._replace(**self._overrides)
        headers += [Header(name, value) for name, value in settings.headers]
        if settings.drop_protocol_data:
            options = options._replace(protocol_data=b"")
        elif options.protocol_data:
            _check_protocol_data(options.protocol_data, key, record.value, headers)
        future = self._producer.send(
            record.value,
            key=key,
            headers=headers,
            partition=await self._partition(record, key),
            timestamp_ms=record.timestamp_ms,
            dedup_id=record.dedup_id,
            options=options if any(options) else None,
        )
        return future, len(record.value or b"")

    async def _partition(self, record: InputRecord, key: bytes | None) -> int | None:
        if self._settings.partition is not None:
            return self._settings.partition
        if self._settings.keep_partitions and record.partition is not None:
            return record.partition
        # A key or id must go where other producers send it, whatever the source's partition count.
        if key is not None:
            return await self._keys.partition_of(key, record.key_hash)
        if record.dedup_id is not None or record.partition is None:
            return None
        return record.partition % self._settings.topic_partitions


def _check_protocol_data(
    data: bytes, key: bytes | None, value: bytes | None, headers: list[Header]
) -> None:
    # Importing the protocols takes time, which most commands need not spend.
    from node.cli.messages.protocol_data import is_consistent

    encoded = map(encoded_header, headers)
    record = records_pb2.Record(key=key, value=value, headers=encoded, protocol_data=data)
    if not is_consistent(record):
        raise ValueError(
            "the record has been changed, but consumers of its own protocol would get the former"
            " content of 'protocol_data_base64'; use --drop-protocol-data to omit that"
        )


class InputRecord(NamedTuple):
    """A record to produce. `partition` and `key_hash` describe the topic that it was read from."""

    key: bytes | None
    value: bytes | None
    headers: list[Header]
    partition: int | None
    key_hash: KeyHash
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
        key_hash=_pop_key_hash(fields),
        timestamp_ms=_pop(fields, "timestamp_ms", int),
        dedup_id=_pop(fields, "dedup_id", str) or None,
        options=RecordOptions(
            subject=_pop(fields, "subject", str) or "",
            priority=_pop(fields, "priority", int) or 0,
            deliver_at_ms=_pop(fields, "deliver_at_ms", int) or None,
            expires_at_ms=_pop(fields, "expires_at_ms", int) or None,
            protocol_data=_pop_bytes(fields, "protocol_data") or b"",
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


def _pop[T](fields: dict[str, Any], name: str, kind: type[T]) -> T | None:
    value = fields.pop(name, None)
    if value is None:
        return None
    if kind is int and isinstance(value, float) and value.is_integer():
        value = int(value)  # pandas writes 3.0 in an integer column that has missing values.
    if not isinstance(value, kind) or isinstance(value, bool):
        raise ValueError(f"{name!r} must be {_TYPE_NAMES[kind]} or null")
    return value


def _pop_bytes(fields: dict[str, Any], name: str) -> bytes | None:
    text = _pop(fields, name, str)
    encoded = _pop(fields, f"{name}_base64", str)
    if encoded is None:
        return None if text is None else text.encode()
    if text is not None:
        raise ValueError(f"{name!r} and '{name}_base64' cannot both be set")
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError:
        raise ValueError(f"'{name}_base64' is not valid base64") from None


def _pop_key_hash(fields: dict[str, Any]) -> KeyHash:
    name = _pop(fields, "key_hash", str)
    if name is None:
        return KEY_HASH_UNSPECIFIED
    if name not in KEY_HASHES:
        raise ValueError(f"'key_hash' must be one of {', '.join(KEY_HASHES)}")
    return KEY_HASHES[name]


def _pop_headers(fields: dict[str, Any]) -> list[Header]:
    if isinstance(fields.get("headers"), dict):
        pairs = fields.pop("headers").items()
        return [_header({"name": name, "value": value}) for name, value in pairs]
    return [_header(item) for item in _pop(fields, "headers", list) or ()]


def _header(fields: object) -> Header:
    if not isinstance(fields, dict) or (name := _pop(fields, "name", str)) is None:
        raise ValueError("each header must be an object with a 'name' and a 'value'")
    stated = (_pop(fields, "type", str) or "").upper()
    kind = stated or "UNSPECIFIED"
    if kind not in _HEADER_TYPES:
        raise ValueError(f"the type of header {name!r} must be one of {', '.join(_HEADER_TYPES)}")
    is_bytes = kind == "BYTES" or "value_base64" in fields
    value: Any = _pop_bytes(fields, "value") if is_bytes else fields.pop("value", None)
    if isinstance(value, list | dict):
        raise ValueError(f"the value of header {name!r} cannot be an array or an object")
    if kind == "DOUBLE" and isinstance(value, str | int):
        value = float(str(value))
    if stated == "UNSPECIFIED" and isinstance(value, str | bytes):
        value = UntypedBytes(value.encode() if isinstance(value, str) else value)
    if fields:
        raise ValueError(f"unknown field {next(iter(fields))!r} in header {name!r}")
    return Header(name, value, _HEADER_TYPES[kind])
