"""Converts between a program's values and the bodies of records.

JSON is the work of Pydantic, which is optional, and is imported only when a value needs it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from types import ModuleType, NoneType
from typing import (
    Annotated,
    Any,
    Literal,
    LiteralString,
    NewType,
    TypeVar,
    Union,
    get_args,
    get_origin,
)

from quorumq.arguments import ArgumentTypeError

Value = object  # bytes, str, None, or anything that Pydantic can write as JSON and read back
Decoder = Callable[[bytes | None], object]


class InvalidBody(ValueError):
    """A record's body does not match the annotation of its handler."""


def encode_value(value: Value) -> bytes | None:
    """Returns bytes and None as they are, a str as UTF-8, and anything else as JSON.

    Raises TypeError if the JSON would not decode to an equal value.
    """
    if value is None or type(value) is bytes:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, str):
        return value.encode()
    body: bytes = _pydantic_values().encode_json(value)
    return body


def decoder_for(annotation: Any) -> Decoder:
    """Returns the inverse of `encode_value` for a type. The decoder raises InvalidBody."""
    plain = annotation
    while _is_alias(plain):
        plain = plain.__value__
    if plain == bytes | None:
        return lambda body: body
    if plain is bytes:
        return _required
    if plain == str | None:
        return text_of
    if plain is str:
        return lambda body: text_of(_required(body))
    decoder: Decoder = _pydantic_values().validating_decoder(annotation)
    return decoder


def alternatives(annotation: Any) -> Iterator[Any]:
    """Yields the members of a union, or the only type, without aliases and constraints."""
    origin, parts = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        yield from alternatives(parts[0])
    elif origin is Literal:
        yield from map(type, parts)
    elif origin is Union:
        for part in parts:
            yield from alternatives(part)
    elif _is_alias(origin):
        arguments = dict(zip(origin.__type_params__, parts, strict=False))
        for part in alternatives(origin):
            yield from alternatives(arguments[part]) if part in arguments else (part,)
    elif _is_alias(annotation):
        yield from alternatives(annotation.__value__)
    elif isinstance(annotation, NewType):
        yield from alternatives(annotation.__supertype__)
    elif isinstance(annotation, TypeVar) and annotation.__bound__:
        yield from alternatives(annotation.__bound__)
    elif annotation is LiteralString:
        yield str
    else:
        yield NoneType if annotation is None else origin or annotation


def _is_alias(annotation: Any) -> bool:
    """Also recognizes the class of the same name in typing_extensions."""
    return type(annotation).__name__ == "TypeAliasType"


def text_of(body: bytes | None) -> str | None:
    """Decodes a body as UTF-8. Raises InvalidBody."""
    try:
        return None if body is None else body.decode()
    except UnicodeDecodeError as error:
        raise InvalidBody(f"body: invalid UTF-8 at byte {error.start}") from None


def _required(body: bytes | None) -> bytes:
    if body is None:
        raise InvalidBody("body: the value is null")
    return body


@cache
def _pydantic_values() -> ModuleType:
    try:
        from quorumq import pydantic_values
    except ImportError as error:
        raise ArgumentTypeError(
            "a value must be bytes, str or None: other types need Pydantic 2.12 or later;"
            " install it, or quorumq with the extra `json`"
        ) from error
    return pydantic_values
