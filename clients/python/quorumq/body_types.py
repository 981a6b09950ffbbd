"""Examines the annotation of a handler's body, without Pydantic."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import NoneType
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

from quorumq.errors import InvalidBody

Decoder = Callable[[bytes | None], Any]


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
    elif is_alias(origin):
        arguments = dict(zip(origin.__type_params__, parts, strict=False))
        for part in alternatives(origin):
            yield from alternatives(arguments[part]) if part in arguments else (part,)
    elif is_alias(annotation):
        yield from alternatives(annotation.__value__)
    elif isinstance(annotation, NewType):
        yield from alternatives(annotation.__supertype__)
    elif isinstance(annotation, TypeVar) and annotation.__bound__:
        yield from alternatives(annotation.__bound__)
    elif annotation is LiteralString:
        yield str
    else:
        yield NoneType if annotation is None else origin or annotation


def is_alias(annotation: Any) -> bool:
    """Also recognizes the class of the same name in typing_extensions."""
    return type(annotation).__name__ == "TypeAliasType"


def text_of(body: bytes | None) -> str | None:
    """Decodes a body as UTF-8. Raises InvalidBody."""
    try:
        return None if body is None else body.decode()
    except UnicodeDecodeError as error:
        raise InvalidBody(f"body: invalid UTF-8 at byte {error.start}") from None
