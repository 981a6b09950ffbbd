"""Results as a table for people, one JSON document, or a JSON line an item.

JSON has the field names of the public contract, numbers as numbers, enums by name without their
prefix. Bytes are text where they are UTF-8; where not, the field is called `..._base64`. Numbers
that JSON does not have are text: "NaN", "Infinity".
"""

from __future__ import annotations

import base64
import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from math import isfinite
from typing import Any, Generic, TypeVar

from google.protobuf.descriptor import EnumDescriptor
from google.protobuf.message import Message

from quorumq.consumed import ConsumedRecord
from quorumq.records import Header, Record
from quorumq.v1 import records_pb2

T = TypeVar("T")


def as_dict(message: Message) -> dict[str, Any]:
    """Fields without presence always, the others when set."""
    out: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        if field.has_presence and not message.HasField(field.name):
            continue
        value = getattr(message, field.name)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            out[field.name] = dict(value)
        elif field.is_repeated:
            out[field.name] = [_plain(field, item) for item in value]
        else:
            out[field.name] = _plain(field, value)
    return out


def _plain(field: Any, value: Any) -> Any:
    if isinstance(value, Message):
        return as_dict(value)
    if field.enum_type is not None:
        return enum_name(field.enum_type, value)
    return value


def enum_name(enum: EnumDescriptor, number: int) -> str:
    """Without the prefix that protobuf wants: NODE_STATE_ACTIVE is ACTIVE."""
    known = enum.values_by_number.get(number)
    if known is None:
        return str(number)
    prefix = "".join(f"_{c}" if c.isupper() else c.upper() for c in enum.name).lstrip("_") + "_"
    return known.name.removeprefix(prefix)


def record_dict(record: Record | ConsumedRecord) -> dict[str, Any]:
    out: dict[str, Any] = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "key": record.key,
        "value": record.value,
        "headers": [header_dict(header) for header in record.headers],
        "subject": record.subject,
        "priority": record.priority,
        "timestamp_ms": record.timestamp_ms,
        "append_time_ms": record.append_time_ms,
    }
    for name in ("dedup_id", "deliver_at_ms", "expires_at_ms"):
        if value := getattr(record, name):
            out[name] = value
    if isinstance(record, ConsumedRecord):
        out["delivery_count"] = record.delivery_count
        out["failed_attempts"] = record.failed_attempts
    return out


def header_dict(header: Header) -> dict[str, Any]:
    """Includes the type only if the JSON value does not imply it."""
    value = header.value
    out: dict[str, Any] = {"name": header.name, "value": value}
    if (
        isinstance(value, bytes)
        or (isinstance(value, float) and not isfinite(value))
        or (value is None and header.type)
        or header.type == records_pb2.HEADER_TYPE_TIMESTAMP_MS
    ):
        kind = header.type or records_pb2.HEADER_TYPE_BYTES
        out["type"] = enum_name(records_pb2.HeaderType.DESCRIPTOR, kind)
    return out


_ON_ONE_LINE = json.JSONEncoder(ensure_ascii=False)  # made once: there may be many lines
_FOR_PEOPLE = json.JSONEncoder(ensure_ascii=False, indent=2)


def json_line(item: Mapping[str, Any]) -> str:
    """Without its end."""
    return _ON_ONE_LINE.encode(_for_json(item))


def _for_json(value: object) -> object:
    if isinstance(value, dict):
        fields: dict[str, object] = {}
        for name, inner in value.items():
            if isinstance(inner, bytes):
                _put_bytes(fields, name, inner)
            else:
                fields[name] = _for_json(inner)
        return fields
    if isinstance(value, list):
        return [_for_json(item) for item in value]
    if isinstance(value, float) and not isfinite(value):
        return json.dumps(value)
    return value


def _put_bytes(fields: dict[str, object], name: str, value: bytes) -> None:
    try:
        fields[name] = value.decode()
    except UnicodeDecodeError:
        fields[f"{name}_base64"] = base64.b64encode(value).decode()


class Output:
    """`form` is table, json or jsonl. Everything goes to standard output."""

    def __init__(self, form: str) -> None:
        self.form = form

    def items(
        self,
        items: Sequence[Mapping[str, Any]],
        columns: Sequence[tuple[str, str]],
        *,
        title: str = "",
    ) -> None:
        """`columns` of the table: (heading, key of the item)."""
        if self.form == "json":
            self._json(list(items))
        elif self.form == "jsonl":
            for item in items:
                self.line(item)
        else:
            table(
                [[shown(item.get(key)) for _, key in columns] for item in items],
                [heading for heading, _ in columns],
                title=title,
            )

    def one(self, item: Mapping[str, Any]) -> None:
        """A single thing: in the table, a line a field."""
        if self.form == "json":
            self._json(item)
        elif self.form == "jsonl":
            self.line(item)
        else:
            width = max((len(key) for key in item), default=0)
            for key, value in item.items():
                print(f"{key:<{width}}  {shown(value)}")

    def line(self, item: Mapping[str, Any]) -> None:
        print(json_line(item))

    def _json(self, document: object) -> None:
        print(_FOR_PEOPLE.encode(_for_json(document)))


class ItemPrinter(Generic[T]):
    """Items as they come, flushed by the batch. `json` is one array over all of them."""

    def __init__(self, form: str, line: Callable[[T], bytes]) -> None:
        """`line` makes an item's, without its end."""
        self._form = form
        self._line = line
        self._printed = 0

    def print(self, items: Sequence[T]) -> None:
        out = sys.stdout.buffer
        for item in items:
            if self._form == "json":
                out.write(b",\n" if self._printed else b"[\n")
                out.write(self._line(item))
            else:
                out.write(self._line(item) + b"\n")
            self._printed += 1
        out.flush()

    def end(self) -> None:
        if self._form == "json":
            sys.stdout.buffer.write(b"\n]\n" if self._printed else b"[]\n")


def table(rows: Iterable[Sequence[str]], headings: Sequence[str], *, title: str = "") -> None:
    # Importing rich takes a tenth of a command's start-up time, and many commands print no table.
    from rich import box
    from rich.console import Console
    from rich.table import Table

    out = Table(box=box.SIMPLE_HEAD, title=title or None, title_justify="left", pad_edge=False)
    rows = list(rows)
    for i, heading in enumerate(headings):
        numeric = bool(rows) and all(_is_number(row[i]) for row in rows)
        out.add_column(heading, justify="right" if numeric else "left", overflow="fold")
    for row in rows:
        out.add_row(*row)
    # Into a pipe it is as wide as it needs to be: nobody wants lines cut for grep.
    width = None if sys.stdout.isatty() else 400
    console = Console(file=sys.stdout, width=width, markup=False, emoji=False)
    console.print(out, crop=False)


def _is_number(text: str) -> bool:
    return text == "-" or text.replace(",", "").replace(".", "").isdigit()


def shown(value: object) -> str:
    """Without anything that would break the line, or that a terminal would take as a command."""
    if value is None or value == "" or value == []:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, list | tuple):
        return ", ".join(map(shown, value))
    if isinstance(value, Mapping):
        return ", ".join(f"{key} {shown(inner)}" for key, inner in value.items())
    if isinstance(value, bytes):
        return _shown_data(value)
    return _printable(str(value))


def _shown_data(data: bytes) -> str:
    try:
        return _printable(data.decode())
    except UnicodeDecodeError:
        return f"base64:{base64.b64encode(data).decode()}"


def _printable(text: str) -> str:
    """In quotes as JSON has them, if need be."""
    if text.isprintable():
        return text
    quoted = json.dumps(text, ensure_ascii=False)  # leaves some control characters as they are
    return "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in quoted)


def shown_time(ms: int) -> str:
    """Local time; "-" for 0. Producers may give any number: one that is no time stays a number."""
    if not ms:
        return "-"
    try:
        moment = datetime.fromtimestamp(ms / 1000).astimezone()
    except (ValueError, OverflowError, OSError):
        return str(ms)
    return moment.isoformat(sep=" ", timespec="milliseconds")


def shown_bytes(count: int) -> str:
    size = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"
