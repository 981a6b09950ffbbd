"""Prints results as a table, as one JSON document, or as one JSON line per item.

JSON has the field names of the protos, and enums by name without their prefix. Bytes that are not
UTF-8 go into a field `..._base64`. NaN and infinities are strings.
"""

from __future__ import annotations

import base64
import json
import re
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import isfinite
from typing import Any

import click
from google.protobuf.message import Message

from node.base.field_text import enum_name, printable
from node.base.rpc.readable_names import readable
from node.cli.framework.quantities import shown_bytes as shown_bytes
from node.cli.framework.quantities import shown_quantity
from node.cli.framework.quantities import shown_time as shown_time
from quorumq.consumed import ConsumedRecord
from quorumq.records import Header, Record
from quorumq.v1 import records_pb2

# The key, in the `meta` of the command's context, of a function that looks up hashed names.
FIND_HASHED_NAME = "quorumq.find_hashed_name"

# These fields hold topics, subscriptions or namespaces, or text of the broker that names them.
_NAME_ENDINGS = ("topic", "topics", "subscription", "subscriptions", "namespace", "resource")
_TEXT_FIELDS = ("error", "progress", "last_refusal", "sources")
# The `name` of an item with one of these fields is that of a topic or subscription.
_STORED_NAME_MARKS = ("topic_id", "subscription_id", "partitions")
# The API has several names for the backlog and for the leased messages. Tables have one for each.
_FIELD_LABELS = {
    "lag_records": "backlog_records",
    "unacknowledged_messages": "leased_messages",
    "held_messages": "leased_messages",
}
_FIGURE_WIDTH_MAX = 15  # A column up to this width is not folded onto further lines.
_PIPE_WIDTH = 100_000
_FOLDED_ROWS_MAX = 500  # Longer tables do without rich, which takes 2 ms for a row of ten columns.


def as_dict(message: Message) -> dict[str, Any]:
    """Returns all fields, except those with presence that are not set."""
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
    if record.protocol_data:
        out["protocol_data_base64"] = base64.b64encode(record.protocol_data).decode()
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
        out["type"] = records_pb2.HeaderType.Name(header.type).removeprefix("HEADER_TYPE_")
    return out


_ON_ONE_LINE = json.JSONEncoder(ensure_ascii=False)  # made once: there may be many lines
_FOR_PEOPLE = json.JSONEncoder(ensure_ascii=False, indent=2)


def json_line(item: Mapping[str, Any]) -> str:
    """Encodes an item on one line, without a line ending."""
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

    def messages[M: Message](
        self,
        messages: Iterable[M],
        columns: Sequence[tuple[str, str]],
        row: Callable[[M], Mapping[str, Any]] = as_dict,
        *,
        title: str = "",
    ) -> None:
        """Prints a list of messages. JSON has all their fields, and a table what `row` returns."""
        convert = row if self.form == "table" else as_dict
        self.items([convert(one) for one in messages], columns, title=title)

    def items(
        self,
        items: Sequence[Mapping[str, Any]],
        columns: Sequence[tuple[str, str]],
        *,
        title: str = "",
    ) -> None:
        """Prints a list. Each column is a heading and the key of the items' value."""
        if self.form == "json":
            self._json(list(items))
        elif self.form == "jsonl":
            for item in items:
                self.line(item)
        else:
            table(
                [[shown_field(item, key) for _, key in columns] for item in items],
                [heading for heading, _ in columns],
                title=title,
            )

    def one(self, item: Mapping[str, Any]) -> None:
        """Prints a single item. A table has one line per field."""
        if self.form == "json":
            self._json(item)
        elif self.form == "jsonl":
            self.line(item)
        else:
            # If an item has a time twice, as in `created_at_ms` and `created`, show only the text.
            keys = [key for key in item if _without_unit(key) not in item.keys() - {key}]
            labels = [_FIELD_LABELS.get(key, key) for key in keys]
            width = max(map(len, labels), default=0)
            for label, key in zip(labels, keys, strict=True):
                print(f"{label:<{width}}  {shown_field(item, key)}")

    def summary(self, item: Mapping[str, Any], keys: Collection[str]) -> None:
        """Prints a single item. A table has only the fields in `keys`, and JSON has all."""
        if self.form == "table":
            item = {key: value for key, value in item.items() if key in keys}
        self.one(item)

    def line(self, item: Mapping[str, Any]) -> None:
        print(json_line(item))

    def _json(self, document: object) -> None:
        print(_FOR_PEOPLE.encode(_for_json(document)))


class ItemPrinter[T]:
    """Prints items as they arrive. With `json`, all of them form one array."""

    def __init__(self, form: str, line: Callable[[T], bytes]) -> None:
        """`line` encodes an item, without a line ending."""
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
    rows = list(rows)
    if len(rows) > _FOLDED_ROWS_MAX:
        _print_unfolded(rows, headings, title)
        return
    # Importing rich takes a tenth of a command's start-up time, and many commands print no table.
    from rich import box
    from rich.console import Console
    from rich.table import Table

    out = Table(box=box.SIMPLE_HEAD, title=title or None, title_justify="left", pad_edge=False)
    # In a pipe, the table is as wide as it needs to be, so that grep finds whole lines.
    width = None if sys.stdout.isatty() else _PIPE_WIDTH
    for i, heading in enumerate(headings):
        numeric = bool(rows) and all(_is_number(row[i]) for row in rows)
        longest = max((len(row[i]) for row in rows), default=0)
        # Long names are folded, so that figures stay on one line and within the terminal.
        is_short = 0 < longest <= _FIGURE_WIDTH_MAX
        out.add_column(
            heading,
            justify="right" if numeric else "left",
            overflow="fold",
            no_wrap=is_short and (len(heading) <= longest or " " not in heading),
        )
    for row in rows:
        out.add_row(*row)
    console = Console(file=sys.stdout, width=width, markup=False, emoji=False)
    console.print(out, crop=False)


def _print_unfolded(rows: Sequence[Sequence[str]], headings: Sequence[str], title: str) -> None:
    """Imitates the layout of `table` with plain padding."""
    columns = []
    for heading, *cells in zip(headings, *rows, strict=True):
        width = max(map(len, (heading, *cells)))
        pad = str.rjust if all(map(_is_number, cells)) else str.ljust
        columns.append([pad(text, width) for text in (heading, *cells)])
    head, *lines = (" " + "   ".join(row) for row in zip(*columns, strict=True))
    print(title, head, " " + "─" * (len(head) - 1), *lines, "", sep="\n")


def _is_number(text: str) -> bool:
    """Recognizes a figure such as 1,024, 5ms or 3 MiB/s, and the dash of an empty cell."""
    return re.fullmatch(r"-|-?[0-9][0-9,.]*(ms|[smhd]| [KMGT]?i?B(/s)?)?", text) is not None


def _without_unit(key: str) -> str:
    return key.removesuffix("_ms").removesuffix("_at") if key.endswith("_ms") else key


def shown_field(item: Mapping[str, Any], key: str) -> str:
    """Shows a quantity with its unit, and a name as its user gave it."""
    value = item.get(key)
    if type(value) is int:
        return shown_quantity(key, value) or shown(value)
    if _has_stored_names(item, key):
        return shown_name(shown(value))
    return shown(value)


def _has_stored_names(item: Mapping[str, Any], key: str) -> bool:
    """Returns whether a field may contain names in the escaped form that the cluster stores."""
    if key.endswith(_NAME_ENDINGS) or key in _TEXT_FIELDS:
        return True
    return key == "name" and any(mark in item for mark in _STORED_NAME_MARKS)


def shown_name(text: str) -> str:
    """Restores the escaped names in a text."""
    ctx = click.get_current_context(silent=True)
    return readable(text, ctx.meta.get(FIND_HASHED_NAME) if ctx else None)


def shown(value: object) -> str:
    """Returns text for a cell, without line breaks or terminal control characters."""
    if value is None or value == "" or value == []:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, list | tuple):
        return ", ".join(map(shown, value))
    if isinstance(value, Mapping):
        fields = ((key, shown_field({str(key): value[key]}, str(key))) for key in value)
        return ", ".join(f"{key} {text}" for key, text in fields)
    if isinstance(value, bytes):
        return _shown_data(value)
    return printable(str(value))


def _shown_data(data: bytes) -> str:
    try:
        return printable(data.decode())
    except UnicodeDecodeError:
        return f"base64:{base64.b64encode(data).decode()}"
