"""Converts between the fields of an entry and a record, so that no value is stored twice.

`Record.protocol_data` says how to restore the fields. It is a stored format:

    (none)      the key if there is one, the value, and the headers
    J           the value is a JSON object of all fields
    L + layout  a letter for each field: k is the key, v the value, and h the next header; x is
                followed by two lengths of 4 bytes, a name and a value that no header can hold

Headers that remain, such as those of a dead letter, follow as further fields. Any producer may have
written `protocol_data`, so a record that contradicts it is read as if it had none.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import chain

from node.api.records import HEADERS_MAX, WireProtocol, is_ordinary_name
from quorumq.v1 import records_pb2 as pb

_JSON, _LAYOUT = WireProtocol.REDIS.value + b"J", WireProtocol.REDIS.value + b"L"
_KEY, _VALUE, _HEADER, _INLINE = b"kvhx"
_LENGTHS = struct.Struct(">II")
_HEADERS_MAX = HEADERS_MAX - 100  # A dead letter gains some.
_ESCAPED = b'"\\' + bytes(range(0x20))
_NUMBERS = {
    pb.HEADER_TYPE_INT64: struct.Struct(">q"),
    pb.HEADER_TYPE_TIMESTAMP_MS: struct.Struct(">q"),
    pb.HEADER_TYPE_DOUBLE: struct.Struct(">d"),
}
_quoted = json.JSONEncoder(ensure_ascii=False).encode
_parse_pairs = json.JSONDecoder(object_pairs_hook=tuple).decode


def record_of(fields: Sequence[bytes]) -> bytes:
    """Returns the serialized record of alternating names and values."""
    names = fields[::2]
    if b"value" in names:
        if len(names) == 1:
            return pb.Record(value=fields[1]).SerializeToString()
    elif (body := _json_object(fields)) is not None:
        key = fields[2 * names.index(b"key") + 1] if b"key" in names else None
        return pb.Record(key=key, value=body, protocol_data=_JSON).SerializeToString()
    return _laid_out(fields).SerializeToString()


def records_of(entries: Sequence[Sequence[bytes]]) -> list[bytes]:
    """Does the same for several entries, and faster if they are plain text under the same names."""
    names = entries[0][::2]
    if b"value" in names or b"key" in names or any(one[::2] != names for one in entries):
        return list(map(record_of, entries))
    if not (text := b"".join(chain.from_iterable(entries))).isascii() or _needs_escape(text):
        return list(map(record_of, entries))
    template, record, records = _template(2 * len(names)), pb.Record(protocol_data=_JSON), []
    for fields in entries:
        record.value = template % tuple(fields)
        records.append(record.SerializeToString())
    return records


def fields_of(data: bytes) -> list[bytes]:
    """Returns the alternating names and values of a serialized record of any protocol."""
    record = pb.Record.FromString(data)
    form, headers = record.protocol_data, record.headers
    fields, used_headers = None, 0
    if form == _JSON:
        fields = _json_fields(record.value)
    elif form.startswith(_LAYOUT):
        fields, used_headers = _layout_fields(record, form)
    if not fields:
        fields, used_headers = [b"key", record.key] if record.HasField("key") else [], 0
        if record.HasField("value") or not (fields or headers):
            fields += (b"value", record.value)
    for header in headers[used_headers:] if headers else ():
        fields += (header.name.encode(), _header_text(header))
    return fields


def _json_object(fields: Sequence[bytes]) -> bytes | None:
    """Returns None unless all names and values are UTF-8."""
    try:
        if _needs_escape(b"".join(fields)):
            texts = tuple(_quoted(field.decode()).encode()[1:-1] for field in fields)
            return _template(len(fields)) % texts
        body = _template(len(fields)) % tuple(fields)
        if not body.isascii():
            body.decode()
    except UnicodeDecodeError:
        return None
    return body


def _needs_escape(text: bytes) -> bool:
    return len(text.translate(None, _ESCAPED)) < len(text)


def _template(count: int) -> bytes:
    return b"{" + b'"%b":"%b",' * (count // 2 - 1) + b'"%b":"%b"}'


def _json_fields(body: bytes) -> list[bytes] | None:
    if b"\\" not in body:
        fields = body.split(b'"')[1::2]
        return None if len(fields) % 2 else fields
    try:
        return [
            text.encode() for name, value in _parse_pairs(body.decode()) for text in (name, value)
        ]
    except (ValueError, TypeError, AttributeError, RecursionError):
        return None


def _laid_out(fields: Sequence[bytes]) -> pb.Record:
    record, layout = pb.Record(value=b""), bytearray()  # A null value would be a tombstone.
    has_key = has_value = False
    headers = record.headers
    for name, value in zip(fields[::2], fields[1::2], strict=True):
        if name == b"value" and not has_value:
            record.value, has_value = value, True
            layout.append(_VALUE)
        elif name == b"key" and not has_key:
            record.key, has_key = value, True
            layout.append(_KEY)
        elif len(name) < 256 and (text := _header_name(name)) and len(headers) < _HEADERS_MAX:
            headers.add(name=text, value=value, type=_type_of(value))
            layout.append(_HEADER)
        else:
            layout += b"x" + _LENGTHS.pack(len(name), len(value)) + name + value
    if bytes(layout).rstrip(b"h") not in (b"v", b"kv"):
        record.protocol_data = _LAYOUT + layout
    return record


@lru_cache(maxsize=1024)
def _header_name(name: bytes) -> str | None:
    try:
        text = name.decode()
    except UnicodeDecodeError:
        return None
    return text if is_ordinary_name(text) else None


def _type_of(value: bytes) -> pb.HeaderType:
    try:
        value.decode()
    except UnicodeDecodeError:
        return pb.HEADER_TYPE_BYTES
    return pb.HEADER_TYPE_STRING


def _layout_fields(record: pb.Record, form: bytes) -> tuple[list[bytes] | None, int]:
    """Returns the fields, or None if the layout is invalid, and the number of headers used."""
    fields: list[bytes] = []
    at, used, headers, seen = len(_LAYOUT), 0, record.headers, set[int]()
    while at < len(form):
        letter, at = form[at], at + 1
        if letter == _HEADER and used < len(headers):
            fields += (headers[used].name.encode(), _header_text(headers[used]))
            used += 1
        elif letter in (_KEY, _VALUE) and letter not in seen:
            seen.add(letter)
            fields += (b"key", record.key) if letter == _KEY else (b"value", record.value)
        elif letter == _INLINE and at + _LENGTHS.size <= len(form):
            name_bytes, value_bytes = _LENGTHS.unpack_from(form, at)
            value_at = at + _LENGTHS.size + name_bytes
            at = value_at + value_bytes
            fields += (form[value_at - name_bytes : value_at], form[value_at:at])
        else:
            return None, 0
    return fields, used


def _header_text(header: pb.Header) -> bytes:
    kind, value = header.type, header.value
    if kind <= pb.HEADER_TYPE_STRING:
        return value
    if kind == pb.HEADER_TYPE_BOOL and len(value) == 1:
        return b"true" if value[0] else b"false"
    number = _NUMBERS.get(kind)
    return repr(number.unpack(value)[0]).encode() if number and len(value) == 8 else value
