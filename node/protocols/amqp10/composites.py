"""Converts between described lists and classes whose annotations name the type of each field.

AMQP 1.0 encodes a *composite* type, such as the body of a frame, as a descriptor that identifies
the type and a list of its fields in order. `performatives` and `sections` declare those types.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    ClassVar,
    NamedTuple,
    Self,
    Union,
    dataclass_transform,
    get_args,
    get_origin,
    get_type_hints,
)

from node.protocols.amqp10 import codec
from node.protocols.amqp10.codec import Array, Described, Symbol, ULong
from node.protocols.amqp10.errors import DecodeError

# A field of one of these types takes a plain Python value.
U8 = Annotated[int, codec.UByte]
U16 = Annotated[int, codec.UShort]
U32 = Annotated[int, codec.UInt]
U64 = Annotated[int, ULong]
TimeMs = Annotated[int, codec.Timestamp]
Name = Annotated[str, Symbol]
Names = tuple[str, ...]  # symbols
Fields = dict[str, Any]  # a map whose keys are symbols

_BITS: dict[type, int] = {codec.UByte: 8, codec.UShort: 16, codec.UInt: 32, ULong: 64}
_Conversion = Callable[[Any], Any]


class _Field(NamedTuple):
    """A field of a composite, with its conversions from and to a value of the codec."""

    name: str
    read: _Conversion  # This returns None for a value of the wrong type.
    write: _Conversion


_BY_DESCRIPTOR: dict[int | str, type[Composite]] = {}


@dataclass_transform(kw_only_default=True, field_specifiers=(dataclasses.field,))
class Composite:
    """Makes each subclass a dataclass. A field without a default is mandatory."""

    CODE: ClassVar[int]
    NAME: ClassVar[str]
    DESCRIPTOR: ClassVar[str]
    _FIELDS: ClassVar[list[_Field]]
    _MANDATORY: ClassVar[list[str]]

    def __init_subclass__(cls, code: int, name: str) -> None:
        cls.CODE = code
        cls.NAME = name
        cls.DESCRIPTOR = f"amqp:{name}:list"
        hints = get_type_hints(cls, include_extras=True)
        cls._FIELDS = []
        cls._MANDATORY = []
        dataclass: Any = dataclasses.dataclass(kw_only=True)(cls)
        for field in dataclasses.fields(dataclass):
            cls._FIELDS.append(_Field(field.name, *_conversions(hints[field.name])))
            if (
                field.default is dataclasses.MISSING
                and field.default_factory is dataclasses.MISSING
            ):
                cls._MANDATORY.append(field.name)
        _BY_DESCRIPTOR[code] = _BY_DESCRIPTOR[cls.DESCRIPTOR] = cls

    @classmethod
    def from_list(cls, items: list[Any]) -> Self:
        """Raises DecodeError."""
        values = {}
        for (name, read, _), item in zip(cls._FIELDS, items, strict=False):
            if item is not None:
                values[name] = read(item)
                if values[name] is None:
                    raise DecodeError(f"{name.replace('_', '-')} of {cls.NAME} has the wrong type")
        for name in cls._MANDATORY:
            if name not in values:
                raise DecodeError(f"{name.replace('_', '-')} of {cls.NAME} is mandatory")
        return cls(**values)

    def described(self) -> Described:
        """Returns the value to encode. Trailing null fields are left out, as AMQP allows."""
        values = []
        for name, _, write in self._FIELDS:
            value = getattr(self, name)
            values.append(None if value is None else write(value))
        while values and values[-1] is None:
            values.pop()
        return Described(ULong(self.CODE), values)

    def encode(self) -> bytes:
        return codec.encode(self.described())


def composite_of(value: Any) -> Composite:
    """Converts a decoded value with a numeric or symbolic descriptor. Raises DecodeError."""
    if type(value) is not Described or type(value.value) is not list:
        raise DecodeError("a described list is expected")
    if not isinstance(value.descriptor, (int, str)) or value.descriptor not in _BY_DESCRIPTOR:
        raise DecodeError("a list has an unknown descriptor")
    return _BY_DESCRIPTOR[value.descriptor].from_list(value.value)


def _conversions(hint: Any) -> tuple[_Conversion, _Conversion]:
    """Returns the `read` and `write` functions for a field with this annotation."""
    choices = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    kinds = tuple(choice for choice in choices if choice is not NoneType)
    kind = kinds[0]  # Only a union of composites has several.
    if kind is Any:
        return _unchanged, _unchanged
    if kind == Names:
        return _read_names, lambda names: Array(Symbol, names) if names else None
    if kind == Fields:
        return _read_fields, lambda fields: {Symbol(k): v for k, v in fields.items()} or None
    if get_origin(kind) is Annotated:  # such as U32 or Name
        python_type, wire_type = get_args(kind)
        if wire_type in _BITS:
            return partial(_read_unsigned, 1 << _BITS[wire_type]), wire_type
        # A string may stand for a symbol, but no other integer for a timestamp.
        accepted_type = wire_type if python_type is int else python_type
        return partial(_read_plain, accepted_type), wire_type
    if issubclass(kind, Composite):
        return lambda value: _read_plain(kinds, composite_of(value)), Composite.described
    return partial(_read_plain, kind), kind


def _unchanged(value: Any) -> Any:
    return value


def _read_plain(kind: type | tuple[type, ...], value: Any) -> Any:
    return value if isinstance(value, kind) else None


def _read_unsigned(limit: int, value: Any) -> int | None:
    """Accepts an unsigned integer of any width, if its value is below `limit`."""
    return int(value) if type(value) in _BITS and value < limit else None


def _read_names(value: Any) -> Names | None:
    """A field with several values may also hold a single one, and some clients send a list."""
    if isinstance(value, Array):
        value = value.items
    names = tuple(value) if isinstance(value, list) else (value,)
    return names if all(isinstance(name, str) for name in names) else None


def _read_fields(value: Any) -> Fields | None:
    is_valid = isinstance(value, dict) and all(isinstance(key, str) for key in value)
    return value if is_valid else None
