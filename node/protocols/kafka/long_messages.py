"""Decodes and encodes messages with thousands of elements in steps.

kafka-python handles a whole structure in one call, which would block the event loop. These classes
walk the long arrays themselves, and leave each short element to kafka-python. Their generators
yield at each element.

`struct`, `field` and `array` are kafka-python's schema objects. A flexible version of an API has
compact lengths and tagged fields.
"""

from __future__ import annotations

from io import BytesIO
from typing import Any

from kafka.protocol.schemas.fields.codecs import Int32, UnsignedVarInt32
from kafka.protocol.schemas.fields.codecs.encode_buffer import EncodeBuffer

from node.base.work.steps import Steps
from node.protocols.connection.output import Buffer
from node.protocols.kafka.request_check import STEP_ELEMENTS, LongStruct, RequestCheck

_PART_BYTES = 1 << 20


class RequestDecoder:
    """Checks and decodes one request body. Its steps raise what `parse_request` catches."""

    def __init__(self, data: memoryview, version: int, *, is_flexible: bool) -> None:
        self._data = data
        self._version = version
        self._is_flexible = is_flexible
        self._check = RequestCheck(data, is_flexible=is_flexible)
        self._at = 0

    def steps(self, struct: Any, kind: Any, *, is_nested: bool = False) -> Steps[Any]:
        """Returns an instance of `kind`, without its tagged fields, which no handler reads."""
        version = self._version
        fields = {}
        for field in struct.untagged_fields(version):
            if not field.is_array():
                fields[field.name] = self._value(field)
                continue
            length, self._at = self._check.array_length(field, version, self._at)
            elements = []
            for _ in range(length):
                elements.append((yield from self._element(field)))
            fields[field.name] = None if length < 0 else elements
        self._at = self._check.end_of(struct, version, self._at, is_nested=is_nested)
        return kind(version=version, **fields)

    def _element(self, array: Any) -> Steps[Any]:
        """Decodes the next element in one call, or field by field if it is itself too long."""
        schema = array.array_of
        check = self._check
        start = self._at
        yield
        if not array.is_struct_array():
            return self._value(schema, is_element=True)
        try:
            self._at = check.struct(schema, self._version, start, is_nested=True)
        except LongStruct:
            return (yield from self.steps(schema, schema.data_class, is_nested=True))
        yield
        decode = schema.compiled_decode_from(self._version, self._is_flexible, self._is_flexible)
        return decode(self._data[start : self._at], 0)[0]

    def _value(self, field: Any, *, is_element: bool = False) -> Any:
        start = self._at
        self._at = self._check.value(field, self._version, start, is_element=is_element)
        return field.decode(BytesIO(self._data[start : self._at]), compact=self._is_flexible)


class ResponseEncoder:
    """Encodes one response body as a list of parts."""

    def __init__(self, version: int, *, is_flexible: bool) -> None:
        self._version = version
        self._is_flexible = is_flexible
        self._out = EncodeBuffer()
        self._parts: list[Buffer] = []

    def steps(self, response: Any) -> Steps[list[Buffer]]:
        yield from self._struct(response._struct, response)
        self._end_part()
        return self._parts

    def _struct(self, struct: Any, item: Any) -> Steps[None]:
        version = self._version
        is_flexible = self._is_flexible
        out = self._out
        for field in struct.untagged_fields(version):
            value = getattr(item, field.name)
            if not (field.is_array() and value):
                field.encode_into(value, out, version, is_flexible, is_flexible)
                continue
            if is_flexible:
                UnsignedVarInt32.encode_into(out, len(value) + 1)
            else:
                Int32.encode_into(out, len(value))
            for element in value:
                yield from self._element(field, element)
        if is_flexible:
            struct.tagged_fields(version).encode_into(item, out, version=version)

    def _element(self, array: Any, element: Any) -> Steps[None]:
        schema = array.array_of
        version = self._version
        is_flexible = self._is_flexible
        count = count_elements(element) if array.is_struct_array() else 0
        yield
        if not array.is_struct_array():
            schema.encode_into(element, self._out, version, is_flexible)
        elif count > STEP_ELEMENTS:
            yield from self._struct(schema, element)
        else:
            schema.compiled_encode_into(version, is_flexible, is_flexible)(element, self._out)
        if self._out.pos >= _PART_BYTES:
            self._end_part()

    def _end_part(self) -> None:
        self._parts.append(self._out.buf[: self._out.pos])
        self._out.reset()


# A cache of each class's fields that are or contain arrays: (name, is_struct, has_inner_arrays).
_ARRAYS: dict[type, list[tuple[str, bool, bool]]] = {}


def _has_arrays(field: Any) -> bool:
    if not (field.is_struct() or field.is_struct_array()):
        return False
    return any(one.is_array() or _has_arrays(one) for one in field.fields.values())


def count_elements(item: Any, count: int = 0) -> int:
    """Adds the elements of a message's arrays to `count`. It stops above STEP_ELEMENTS."""
    if (arrays := _ARRAYS.get(type(item))) is None:
        arrays = _ARRAYS[type(item)] = [
            (name, field.is_struct(), _has_arrays(field))
            for name, field in item._struct.fields.items()
            if field.is_array() or _has_arrays(field)
        ]
    for name, is_struct, has_inner_arrays in arrays:
        if is_struct:
            if (inner := getattr(item, name)) is not None:
                count = count_elements(inner, count)
            continue
        elements = getattr(item, name) or ()
        count += len(elements)
        if not has_inner_arrays:
            continue
        for element in elements:
            if count > STEP_ELEMENTS:
                break
            count = count_elements(element, count)
    return count
