"""Reads and writes the typed maps that hold message properties and the options of a wire format.

A map is a four-byte count followed by its entries. An entry is a name, a *tag* byte that gives the
value's type, and the value. A list has the same form without names.

The bodies of MapMessage and StreamMessage use the same encoding. Large maps are converted by
generators (`Steps`), so that other work can run between their steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct
from typing import Any

from node.base.filters.java_values import (
    JavaByte,
    JavaChar,
    JavaFloat,
    JavaInt,
    JavaShort,
    PropertyValue,
)
from node.base.work.steps import Steps, completed
from node.protocols.activemq.destinations.message import Nested
from node.protocols.activemq.openwire.encoding import (
    BOOL,
    BYTE,
    INT,
    LONG,
    SHORT,
    USHORT,
    WireReader,
    utf_bytes,
)
from node.protocols.activemq.openwire.errors import MalformedFrame
from node.protocols.activemq.openwire.java_text import (
    converted,
    decode_java,
    from_utf8,
    is_java,
)

PROPERTIES_BYTES_MAX = 1 << 20
VALUES_MAX = 10_000  # This includes the elements of nested maps and lists.
NESTING_MAX = 16

# The tags. `_NUMBERS` has the others, each with its layout and its Python type.
_NULL = 0
_CHAR = 3
_STRING = 9
_BYTES = 10
_MAP = 11
_LIST = 12
_BIG_STRING = 13
_NUMBERS: dict[int, tuple[Struct, type]] = {
    1: (BOOL, bool),
    2: (BYTE, JavaByte),
    4: (SHORT, JavaShort),
    5: (INT, JavaInt),
    6: (LONG, int),
    7: (Struct(">d"), float),
    8: (Struct(">f"), JavaFloat),
}
_TAGS = {kind: (bytes([tag]), layout) for tag, (layout, kind) in _NUMBERS.items()}
_SHORT_STRING_BYTES_MAX = 8_190
_STEP_BYTES = 2_048  # Reading and writing yield after this much.


class _MapReader(WireReader):
    __slots__ = ("values_left",)

    def __init__(self, data: bytes) -> None:
        super().__init__(data)
        self.values_left = VALUES_MAX
        self.java_bytes_left = PROPERTIES_BYTES_MAX  # A map is read in steps instead.

    def count(self) -> int:
        """Reads the size of a map or list, and counts it toward VALUES_MAX. Null (-1) gives 0."""
        count: int = max(self.number(INT), 0)
        self.values_left -= count
        if self.values_left < 0:
            raise MalformedFrame(f"a map has more than {VALUES_MAX} values")
        return count

    def scalar(self, tag: int) -> PropertyValue:
        if tag == _STRING:
            return self.utf()
        if (number := _NUMBERS.get(tag)) is not None:
            layout, number_type = number
            value: PropertyValue = number_type(self.number(layout))
            return value
        if tag == _BIG_STRING:
            return self.utf(INT)
        if tag == _BYTES:
            return self.take(self.number(INT))
        if tag == _CHAR:
            return JavaChar(chr(self.number(USHORT)))
        if tag != _NULL:
            raise MalformedFrame(f"a value has the unknown type {tag}")
        return None

    def skip_collection(self, tag: int, depth: int) -> None:
        if depth > NESTING_MAX:
            raise MalformedFrame(f"maps and lists are nested more than {NESTING_MAX} deep")
        for _ in range(self.count()):
            if tag == _MAP:
                self._skip_string(USHORT)
            item_tag = self.take(1)[0]
            if item_tag in (_MAP, _LIST):
                self.skip_collection(item_tag, depth + 1)
            elif item_tag in (_STRING, _BIG_STRING):
                self._skip_string(USHORT if item_tag == _STRING else INT)
            else:
                self.scalar(item_tag)

    def _skip_string(self, length: Struct) -> None:
        if not is_java(self.take(self.number(length))):
            raise MalformedFrame("a string is not in Java's UTF-8")

    def expanded(self, tag: int, depth: int = 0) -> object:
        """Reads a value, and decodes nested maps and lists into dicts and lists."""
        if tag not in (_MAP, _LIST):
            return self.scalar(tag)
        if depth > NESTING_MAX:
            raise MalformedFrame(f"maps and lists are nested more than {NESTING_MAX} deep")
        items = [
            (self.utf() if tag == _MAP else "", self.expanded(self.take(1)[0], depth + 1))
            for _ in range(self.count())
        ]
        return dict(items) if tag == _MAP else [value for _, value in items]


def read_body(data: bytes, *, is_map: bool) -> object:
    """Returns all of a MapMessage as a dict, or of a StreamMessage as a list.

    Raises MalformedFrame.
    """
    reader = _MapReader(data)
    values = list[object]()
    # A map body is one value without a tag, and a stream is a series of tagged values.
    while reader.at < len(data) and not (is_map and values) and len(values) < VALUES_MAX:
        values.append(reader.expanded(_MAP if is_map else reader.take(1)[0]))
    if not values or reader.at < len(data):
        raise MalformedFrame("the body is empty, or continues after its last value")
    return values[0] if is_map else values


def write_body(body: dict[Any, Any] | list[Any]) -> bytes:
    """Reverses `read_body`. Raises ValueError for what such a message cannot hold."""
    if isinstance(body, dict):
        return _nested_bytes(body)[1:]  # without the tag
    return b"".join(map(_stream_bytes, body))


def _nested_bytes(value: Any) -> bytes:
    if isinstance(value, list):
        return b"%c%b%b" % (_LIST, INT.pack(len(value)), b"".join(map(_nested_bytes, value)))
    if not isinstance(value, dict):
        return _value_bytes(value)
    parts = [bytes([_MAP]), INT.pack(len(value))]
    for name, item in value.items():
        if not isinstance(name, str) or len(name) > _SHORT_STRING_BYTES_MAX:
            raise ValueError("the keys of a map must be short strings")
        encoded = utf_bytes(name)
        parts += USHORT.pack(len(encoded)), encoded, _nested_bytes(item)
    return b"".join(parts)


def _stream_bytes(value: Any) -> bytes:
    if isinstance(value, (list, dict)):
        raise ValueError("a stream has only scalar values")
    if type(value) is str:
        return _string_bytes(from_utf8(value.encode()))
    return _value_bytes(value)


def _string_bytes(data: bytes) -> bytes:
    if len(data) <= _SHORT_STRING_BYTES_MAX:
        return b"%c%b%b" % (_STRING, USHORT.pack(len(data)), data)
    return b"%c%b%b" % (_BIG_STRING, INT.pack(len(data)), data)


def read_map(data: bytes) -> dict[str, PropertyValue]:
    """Reads a small map at once. Raises MalformedFrame."""
    return completed(map_steps(data))


def map_steps(data: bytes) -> Steps[dict[str, PropertyValue]]:
    """Reads a map in steps, and leaves nested maps and lists encoded. Raises MalformedFrame."""
    if len(data) > PROPERTIES_BYTES_MAX:
        raise MalformedFrame(f"a map exceeds {PROPERTIES_BYTES_MAX} bytes")
    reader = _MapReader(data)
    counted = 0  # the bytes whose cost has been yielded
    values: dict[str, PropertyValue] = {}
    for _ in range(reader.count()):
        name = reader.utf()
        start = reader.at
        tag = reader.take(1)[0]
        if tag in (_MAP, _LIST):
            reader.skip_collection(tag, 1)
            values[name] = Nested(data[start : reader.at])
        elif tag == _BIG_STRING:
            values[name] = yield from _big_string(reader.take(reader.number(INT)))
            counted += reader.at - start  # `_big_string` takes its own steps.
        else:
            values[name] = reader.scalar(tag)
        if reader.at - counted >= _STEP_BYTES:
            yield
            counted = reader.at
    return values


def _big_string(data: bytes) -> Steps[str]:
    try:
        if data.isascii():
            return data.decode()
        return "".join((yield from converted(data, decode_java)))
    except ValueError:
        raise MalformedFrame("a string is not in Java's UTF-8") from None


def write_map(values: Mapping[str, PropertyValue]) -> bytes:
    """Writes a small map at once."""
    return b"".join(completed(map_pieces(values)))


def map_pieces(values: Mapping[str, PropertyValue]) -> Steps[list[bytes]]:
    """Writes a map in steps, and returns the pieces to join."""
    parts = [INT.pack(len(values))]
    size = 0
    for name, value in values.items():
        encoded = utf_bytes(name)
        data = _value_bytes(value)
        parts += USHORT.pack(len(encoded)), encoded, data
        size += USHORT.size + len(encoded) + len(data)
        if size >= _STEP_BYTES:
            yield
            size = 0
    return parts


def _is_collection(data: bytes) -> bool:
    """Returns whether `data` is a valid map or list, since any producer may have stored it."""
    reader = _MapReader(data)
    try:
        if (tag := reader.take(1)[0]) not in (_MAP, _LIST):
            return False
        reader.skip_collection(tag, 1)
    except MalformedFrame:
        return False
    return reader.at == len(data)


def _value_bytes(value: Any) -> bytes:
    """Encodes a value with its tag. A `Nested` that is not valid becomes a byte array."""
    if (number := _TAGS.get(type(value))) is not None:
        tag, layout = number
        return tag + layout.pack(value)
    if type(value) is JavaChar:
        return b"%c%b" % (_CHAR, USHORT.pack(ord(value)))
    if isinstance(value, str):
        # Unlike every other string, the Java client decodes this one as standard UTF-8.
        return _string_bytes(value.encode(errors="surrogatepass"))
    if type(value) is Nested and len(value) <= PROPERTIES_BYTES_MAX and _is_collection(value):
        return value
    return b"\0" if value is None else b"%c%b%b" % (_BYTES, INT.pack(len(value)), value)
