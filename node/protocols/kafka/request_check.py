"""Checks the structure of a request before kafka-python decodes it.

Its decoder trusts counts and lengths, accepts null anywhere, and copies the rest of the request for
each section of tagged fields. This check follows the same schemas and allocates nothing.

Each schema is compiled once into a plan: a tuple of `_Step`s that skip its fields. `struct` and
`field` are kafka-python's schema objects, and `at` is a position in the request. A *flexible*
version of an API has varint lengths, and tagged fields at the end of each structure.
"""

from __future__ import annotations

from struct import Struct
from struct import error as ShortRead
from typing import Any, NamedTuple

ELEMENTS_MAX = 50_000  # This counts the array elements and tagged fields of one request.
STRING_BYTES_MAX = 32_767
STEP_ELEMENTS = 1_000  # Checking and decoding these takes a few milliseconds.
TAGS_MAX = 100  # of one structure
_COPIED_BYTES_MAX = 128 << 20

_INT16 = Struct(">h")
_INT32 = Struct(">i")
_SIZES = {"bool": 1, "int8": 1, "int16": 2, "uint16": 2, "int32": 4, "bitfield": 4}
_SIZES |= {"int64": 8, "float64": 8, "uuid": 16}


class MalformedRequest(Exception):
    """A client sent bytes that are not a request that this node accepts."""


class LongStruct(Exception):
    """A structure has too many elements to be checked and decoded at once."""


class _Step(NamedTuple):
    """Skips `fixed` bytes, and then one field of the given kind, if any."""

    fixed: int
    kind: str = ""  # "array", "string", "bytes", "records" or "tags"
    is_nullable: bool = False
    inner: tuple[_Step, ...] = ()  # the plan of an array's element
    known_tags: frozenset[int] = frozenset()  # tags that the decoder would parse, so are refused


class RequestCheck:
    """Walks over one request. Its methods return the next position, or raise MalformedRequest.

    `struct` checks a whole structure. If that is too long for one step, the caller goes through its
    fields with `value` and `array_length`, and finishes with `end_of`.
    """

    def __init__(self, data: memoryview, *, is_flexible: bool) -> None:
        self.elements = 0
        self._data = data
        self._is_flexible = is_flexible
        self._elements_max = STEP_ELEMENTS  # LongStruct is raised when `elements` exceeds this.
        self._copied = 0  # the bytes that the decoder will copy for tagged fields, at most

    def struct(self, struct: Any, version: int, at: int = 0, *, is_nested: bool = False) -> int:
        """Checks a request body or an element of it. Like Kafka, it ignores what follows.

        Raises LongStruct above STEP_ELEMENTS elements, and then leaves the counts unchanged.
        """
        before = self.elements, self._copied
        self._elements_max = self.elements + STEP_ELEMENTS
        try:
            return self._checked(_plan(struct, version, self._is_flexible, is_nested), at)
        except LongStruct:
            self.elements, self._copied = before
            raise

    def value(self, field: Any, version: int, at: int, *, is_element: bool = False) -> int:
        """Checks a field that is not an array."""
        return self._checked((_step(field, version, self._is_flexible, is_element),), at)

    def array_length(self, field: Any, version: int, at: int) -> tuple[int, int]:
        """Returns the length, which is -1 for null, and the position of the first element."""
        length, at = self._length("array", at)
        if length < 0 and (length != -1 or not field.nullable_for_version_q(version)):
            raise MalformedRequest(f"a required array field has the length {length}")
        self._elements_max = ELEMENTS_MAX
        self._count(max(length, 0))
        return length, at

    def end_of(self, struct: Any, version: int, at: int, *, is_nested: bool) -> int:
        """Checks what follows the last field of a structure."""
        self._elements_max = ELEMENTS_MAX
        tags_step = _plan(struct, version, self._is_flexible, is_nested)[-1]
        # The caller has already passed the fixed-size fields before the tags.
        return self._checked((tags_step._replace(fixed=0),), at)

    def _checked(self, steps: tuple[_Step, ...], at: int) -> int:
        try:
            end = self._walk(steps, at)
        except IndexError, ShortRead:
            end = len(self._data) + 1
        if end > len(self._data):
            raise MalformedRequest("the request is truncated")
        return end

    def tagged_fields(self, at: int, known: frozenset[int] = frozenset()) -> int:
        count, at = self._varint(at)
        self._copied += len(self._data) if count else 0
        if count > TAGS_MAX or self._copied > _COPIED_BYTES_MAX:
            raise MalformedRequest("the request has too many tagged fields")
        self._count(count)
        for _ in range(count):
            tag, at = self._varint(at)
            size, at = self._varint(at)
            # The decoder ignores the size of a field that it knows, so it could lose our position.
            if tag in known:
                raise MalformedRequest(f"tagged field {tag} is only sent between Kafka brokers")
            at += size
        return at

    def _walk(self, steps: tuple[_Step, ...], at: int) -> int:
        for fixed, kind, is_nullable, inner, known_tags in steps:
            at += fixed
            if kind == "tags":
                has_tags = self._data[at] != 0
                at = self.tagged_fields(at, known_tags) if has_tags else at + 1
            elif kind:
                length, at = self._length(kind, at)
                if length < 0:
                    if length != -1 or not is_nullable:
                        raise MalformedRequest(f"a required {kind} field has the length {length}")
                elif kind == "array":
                    self._count(length)
                    for _ in range(length):
                        at = self._walk(inner, at)
                elif kind == "string" and length > STRING_BYTES_MAX:
                    raise MalformedRequest(f"a string has more than {STRING_BYTES_MAX} bytes")
                else:
                    at += length
        return at

    def _length(self, kind: str, at: int) -> tuple[int, int]:
        if self._is_flexible:
            length, at = self._varint(at)
            return length - 1, at  # On the wire, 0 stands for null.
        prefix = _INT16 if kind == "string" else _INT32
        return prefix.unpack_from(self._data, at)[0], at + prefix.size

    def _varint(self, at: int) -> tuple[int, int]:
        value = 0
        for shift in (0, 7, 14, 21, 28):
            byte = self._data[at]
            at += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value, at
        raise MalformedRequest("a variable-length integer has more than five bytes")

    def _count(self, elements: int) -> None:
        self.elements += elements
        if self.elements > ELEMENTS_MAX:
            raise MalformedRequest(f"the request has more than {ELEMENTS_MAX} elements")
        if self.elements > self._elements_max:
            raise LongStruct


_PLANS: dict[tuple[int, int], tuple[_Step, ...]] = {}  # Schemas are permanent, but not hashable.


def _plan(struct: Any, version: int, is_flexible: bool, is_nested: bool) -> tuple[_Step, ...]:
    if (plan := _PLANS.get((id(struct), version))) is not None:
        return plan
    steps: list[_Step] = []
    fixed = 0
    for field in struct.untagged_fields(version):
        step = _step(field, version, is_flexible)
        fixed += step.fixed
        if step.kind:
            steps.append(step._replace(fixed=fixed))
            fixed = 0
    # Nothing follows the outermost tagged fields, so the decoder may read those.
    tagged = (f.tag for f in struct.fields.values() if is_nested and f.tagged_field_q(version))
    steps.append(_Step(fixed, "tags" if is_flexible else "", known_tags=frozenset(tagged)))
    return _PLANS.setdefault((id(struct), version), tuple(steps))


def _step(field: Any, version: int, is_flexible: bool, is_element: bool = False) -> _Step:
    is_nullable = field.nullable_for_version_q(version) and not is_element
    if field.is_struct_array():
        element_plan = _plan(field.array_of, version, is_flexible, is_nested=True)
        return _Step(0, "array", is_nullable, element_plan)
    if field.is_array():
        element_step = _step(field.array_of, version, is_flexible, is_element=True)
        return _Step(0, "array", is_nullable, (element_step,))
    if field.type_str in ("string", "bytes", "records"):
        return _Step(0, field.type_str, is_nullable)
    return _Step(_SIZES[field.type_str])
