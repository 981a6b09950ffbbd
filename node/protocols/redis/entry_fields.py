"""Converts between the fields of an entry and a record, so that no value is stored twice.

`Record.protocol_data` says how to restore the fields. It is a stored format:

    (none)      the key if there is one, the value, and the headers
    J           the value is a JSON object of all fields
    L + layout  a letter for each field: k is the key, v the value, and h the next header; x is
                followed by two lengths of 4 bytes, a name and a value that no header can hold

Text without the field `value` becomes JSON, unless that is larger than the topic allows.
Headers that remain, such as those of a dead letter, follow as further fields. Any producer may have
written `protocol_data`, so a record that contradicts it is read as if it had none.

Small entries are converted by `record_of` and `fields_of`, or in bulk by `records_of` and
`uniform_fields`. For large ones, `fitting_record` and `converted_fields` work in steps.
Each step produces one chunk of the fields.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, repeat

from node.api.records import HEADERS_MAX, RENAMED_PREFIX, WireProtocol, is_ordinary_name
from node.base.work.steps import Steps, completed, is_utf8
from node.v1.entries_pb2 import MergedEntries
from quorumq.v1 import records_pb2 as pb

_JSON = WireProtocol.REDIS.value + b"J"
_LAYOUT = WireProtocol.REDIS.value + b"L"
_KEY, _VALUE, _HEADER, _INLINE = b"kvhx"
_OWN_NAMES = ("key", "value")
_LENGTHS = struct.Struct(">II")
_HEADERS_MAX = HEADERS_MAX - 100  # This leaves room for the headers of dead-lettering.
_ESCAPED = b'"\\' + bytes(range(0x20))
_NUMBERS = {
    pb.HEADER_TYPE_INT64: struct.Struct(">q"),
    pb.HEADER_TYPE_TIMESTAMP_MS: struct.Struct(">q"),
    pb.HEADER_TYPE_DOUBLE: struct.Struct(">d"),
}
_quoted = json.JSONEncoder(ensure_ascii=False).encode
_parse_json = json.JSONDecoder().decode
# A record may lack a field or repeat it, so these empty ones show where each record ends.
_RECORD_END = MergedEntries(value=[b""], protocol_data=[b""]).SerializeToString()
# Limits of one step.
_CHUNK_FIELDS = 1_024
# Escaping can make JSON six times as large as its fields. Above this size it may only triple them,
# because native readers take records of up to 3.5 MiB by default.
ESCAPED_BYTES_MAX = 3 << 20
_CHUNK_BYTES = 16 << 10
_TEXT_BYTES = 512 << 10  # checked for being UTF-8
_ESCAPE_BYTES = len(b"\\u0000")


class _Contradiction(Exception):
    """A record does not have the form that its `protocol_data` names."""


def record_of(fields: Sequence[bytes]) -> bytes:
    """Returns the serialized record of a small entry's alternating names and values."""
    names = fields[::2]
    if b"value" in names:
        if len(names) == 1:
            return pb.Record(value=fields[1]).SerializeToString()
    elif (body := _json_object(fields)) is not None:
        key = fields[2 * names.index(b"key") + 1] if b"key" in names else None
        return pb.Record(key=key, value=body, protocol_data=_JSON).SerializeToString()
    return completed(_laid_out(fields))


def fitting_record(fields: Sequence[bytes], bytes_max: int) -> Steps[bytes]:
    """Like `record_of`, for fields of any size. Avoids JSON that would exceed `bytes_max`."""
    bytes_max = min(bytes_max, max(ESCAPED_BYTES_MAX, 3 * sum(map(len, fields))))
    body = bytearray(b"{")
    key = None
    for index, field in enumerate(fields):
        is_name = index % 2 == 0
        if is_name and field == b"value":
            return (yield from _laid_out(fields))
        if is_name and field == b"key" and key is None:
            key = fields[index + 1]
        body += b'"'
        for at in range(0, len(field), _CHUNK_BYTES):
            piece = field[at : at + _CHUNK_BYTES]
            body += _escaped(piece)
            if len(body) > bytes_max:
                return (yield from _laid_out(fields))
            if len(piece) > 100:
                yield
        body += b'":' if is_name else b'",'
        if index % 64 == 63:
            yield
    body[-1:] = b"}"
    if (yield from is_utf8(body, _TEXT_BYTES)):
        record = pb.Record(key=key, value=bytes(body), protocol_data=_JSON)
        yield
        data = record.SerializeToString()
        if len(data) <= bytes_max:
            return data
    return (yield from _laid_out(fields))


def records_of(entries: Sequence[Sequence[bytes]]) -> list[bytes]:
    """Returns `record_of` each entry, with a fast path for ASCII entries with equal names."""
    names = entries[0][::2]
    if b"value" in names or b"key" in names or any(one[::2] != names for one in entries):
        return list(map(record_of, entries))
    text = b"".join(chain.from_iterable(entries))
    if not text.isascii() or _needs_escape(text):
        return list(map(record_of, entries))
    template = _template(2 * len(names))
    record = pb.Record(protocol_data=_JSON)
    records = []
    for fields in entries:
        record.value = template % tuple(fields)
        records.append(record.SerializeToString())
    return records


def fields_of(data: bytes) -> list[bytes]:
    """Returns the alternating names and values of a small serialized record of any protocol."""
    record = pb.Record.FromString(data)
    form = record.protocol_data
    if not form:
        return _plain_fields(record)
    if form == _JSON and b"\\" not in (body := record.value) and not record.headers:
        fields = body.split(b'"')[1::2]  # Without escapes, every other piece is a string.
        return fields if fields and not len(fields) % 2 else _plain_fields(record)
    try:
        return list(chain.from_iterable(_field_chunks(record)))
    except _Contradiction:
        return _plain_fields(record)


def fits_its_form(record: pb.Record) -> bool:
    """Returns whether a value that is marked as JSON is still an object of strings."""
    if record.protocol_data != _JSON:
        return True
    try:
        fields = json.loads(record.value)
    except ValueError, RecursionError:
        return False
    return isinstance(fields, dict) and all(isinstance(one, str) for one in fields.values())


def uniform_fields(records: Sequence[bytes]) -> list[bytes] | None:
    """Returns the fields of all these small records in one list, if they have the same simple form
    and equally many fields. It parses them as one message, which avoids a loop over them."""
    merged = MergedEntries.FromString(_RECORD_END.join([*records, b""]))
    count = len(records)
    if merged.HasField("key") or merged.headers or len(merged.value) != 2 * count:
        return None
    values = merged.value[::2]  # The odd positions come from `_RECORD_END`.
    forms = merged.protocol_data[:]
    if not all(values) or any(merged.value[1::2]):
        return None
    if forms == [b""] * count:
        return list(chain.from_iterable(zip(repeat(b"value"), values)))
    quote_counts = set(map(bytes.count, values, repeat(b'"')))
    if forms != [_JSON, b""] * count or len(quote_counts) > 1:
        return None
    text = b"".join(values)
    quotes = quote_counts.pop()
    if b"\\" in text or not quotes or quotes % 4:  # A name and its value have four quotes.
        return None
    return text.split(b'"')[1::2]


def converted_fields[T](data: bytes, convert: Callable[[list[bytes]], T]) -> Steps[list[T]]:
    """Applies `convert` to each chunk of a record's fields, so as never to hold all fields."""
    record = pb.Record.FromString(data)
    converted = []
    try:
        for chunk in _field_chunks(record):
            converted.append(convert(chunk))
            yield
    except _Contradiction:
        converted = [convert(_plain_fields(record))]
        yield
    return converted


def _field_chunks(record: pb.Record) -> Iterator[list[bytes]]:
    """Raises _Contradiction, possibly after some chunks."""
    form = record.protocol_data
    headers = iter(record.headers)
    if form == _JSON:
        yield from _json_chunks(record.value)
    elif form.startswith(_LAYOUT) and form != _LAYOUT:
        yield from _layout_chunks(record, form, headers)
    else:
        raise _Contradiction
    yield _header_fields(headers)


def _plain_fields(record: pb.Record) -> list[bytes]:
    fields = [b"key", record.key] if record.HasField("key") else []
    headers = record.headers
    if record.HasField("value") or not (fields or headers):
        fields += (b"value", record.value)
    return fields + _header_fields(headers) if headers else fields


def _header_fields(headers: Iterable[pb.Header]) -> list[bytes]:
    """Renames the headers that a client would take for the record's key or value."""
    fields: list[bytes] = []
    for header in headers:
        name = RENAMED_PREFIX + header.name if header.name in _OWN_NAMES else header.name
        fields += (name.encode(), _header_text(header))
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


def _escaped(text: bytes) -> bytes:
    """Escapes for JSON. Only ASCII changes, so `text` may end inside a multi-byte character."""
    return _quoted(text.decode("latin-1"))[1:-1].encode("latin-1")


def _template(count: int) -> bytes:
    return b"{" + b'"%b":"%b",' * (count // 2 - 1) + b'"%b":"%b"}'


def _json_chunks(body: bytes) -> Iterator[list[bytes]]:
    """Yields the strings of a JSON text. A parser for any JSON could not be interrupted."""
    at = 0
    count = 0
    begun: list[bytes] = []  # the pieces of a string that earlier windows have not closed
    while at < len(body):
        window = body[at : at + _CHUNK_BYTES]
        at += len(window)
        has_escapes = b"\\" in window
        if has_escapes:
            # The bytes 0 and 1, which JSON never has, stand in for escaped backslashes and quotes.
            window = window.replace(b"\\\\", b"\0")
            cut = window.rfind(b"\\", 1 - _ESCAPE_BYTES)
            if at < len(body) and cut >= 0:  # The next window takes an escape that may be cut off.
                at -= len(window) - cut + window.count(b"\0", cut)
                window = window[:cut]
            window = window.replace(b'\\"', b"\1")
        pieces = window.split(b'"')
        first_text = 0 if begun else 1
        texts = pieces[first_text::2]
        is_open = (len(pieces) - first_text) % 2 == 1  # The window ends inside a string.
        if has_escapes and texts:
            texts = _unescaped(texts)
        rest = [texts.pop()] if is_open else []
        if begun and texts:
            texts[0] = b"".join([*begun, texts[0]])
            begun = []
        begun += rest
        count += len(texts)
        yield texts
    if begun or not count or count % 2:
        raise _Contradiction


def _unescaped(texts: list[bytes]) -> list[bytes]:
    joined = b'","'.join(texts).replace(b"\0", b"\\\\").replace(b"\1", b'\\"')
    try:
        parsed = _parse_json((b'["%b"]' % joined).decode(errors="surrogateescape"))
        return [text.encode(errors="surrogateescape") for text in parsed]
    except ValueError:
        raise _Contradiction from None


def _laid_out(fields: Sequence[bytes]) -> Steps[bytes]:
    """Returns a record with the layout form `L`, or without a form if the plain order fits."""
    record = pb.Record(value=b"")  # A null value would be a tombstone.
    layout = bytearray()
    has_key = False
    has_value = False
    headers = record.headers
    rest = iter(fields)
    for count, (name, value) in enumerate(zip(rest, rest, strict=True), 1):
        if name == b"value" and not has_value:
            record.value = value
            has_value = True
            layout.append(_VALUE)
        elif name == b"key" and not has_key:
            record.key = value
            has_key = True
            layout.append(_KEY)
        elif len(name) < 256 and len(headers) < _HEADERS_MAX and (text := _header_name(name)):
            is_text = value.isascii() or (yield from is_utf8(value, _TEXT_BYTES))
            kind = pb.HEADER_TYPE_STRING if is_text else pb.HEADER_TYPE_BYTES
            headers.add(name=text, value=value, type=kind)
            layout.append(_HEADER)
        else:
            layout += b"x" + _LENGTHS.pack(len(name), len(value)) + name + value
        if not count % _CHUNK_FIELDS or len(value) > _TEXT_BYTES:
            yield
    repeats_own_name = any(header.name in _OWN_NAMES for header in headers)
    if repeats_own_name or bytes(layout).rstrip(b"h") not in (b"v", b"kv"):
        record.protocol_data = _LAYOUT + layout
    return record.SerializeToString()


@lru_cache(maxsize=1024)
def _header_name(name: bytes) -> str | None:
    try:
        text = name.decode()
    except UnicodeDecodeError:
        return None
    return text if is_ordinary_name(text) else None


def _layout_chunks(
    record: pb.Record, form: bytes, headers: Iterator[pb.Header]
) -> Iterator[list[bytes]]:
    fields: list[bytes] = []
    at = len(_LAYOUT)
    seen = set[int]()
    while at < len(form):
        letter = form[at]
        at = at + 1
        if letter == _HEADER and (header := next(headers, None)) is not None:
            fields += (header.name.encode(), _header_text(header))
        elif letter in (_KEY, _VALUE) and letter not in seen:
            seen.add(letter)
            fields += (b"key", record.key) if letter == _KEY else (b"value", record.value)
        elif letter == _INLINE and at + _LENGTHS.size <= len(form):
            name_bytes, value_bytes = _LENGTHS.unpack_from(form, at)
            value_at = at + _LENGTHS.size + name_bytes
            at = value_at + value_bytes
            fields += (form[value_at - name_bytes : value_at], form[value_at:at])
        else:
            raise _Contradiction
        if len(fields) == _CHUNK_FIELDS:
            yield fields
            fields = []
    yield fields


def _header_text(header: pb.Header) -> bytes:
    kind = header.type
    value = header.value
    if kind <= pb.HEADER_TYPE_STRING:
        return value
    if kind == pb.HEADER_TYPE_BOOL and len(value) == 1:
        return b"true" if value[0] else b"false"
    number = _NUMBERS.get(kind)
    return repr(number.unpack(value)[0]).encode() if number and len(value) == 8 else value
