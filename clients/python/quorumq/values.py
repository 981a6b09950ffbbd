"""Converts between a program's values and the bodies of records.

JSON is the work of Pydantic, which is optional, and is imported only when a value needs it.
"""

from __future__ import annotations

from collections.abc import Callable
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NewType, Union, get_args, get_origin

from quorumq.arguments import ArgumentTypeError

Value = object  # bytes, str, None, or anything that Pydantic can write as JSON
Decoder = Callable[[bytes | None], object]

JSON_EXTRA_HINT = "JSON needs Pydantic 2.12 or later; install it, or quorumq with the extra `json`"


class InvalidBody(ValueError):
    """A record's body does not match the annotation of its handler."""


def encode_value(value: Value) -> bytes | None:
    """Returns bytes and None as they are, a str as UTF-8, and anything else as JSON."""
    if value is None or type(value) is bytes:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, str):
        return value.encode()
    return _to_json(value)


def _to_json(value: Value) -> bytes:
    try:
        from pydantic_core import PydanticSerializationError, to_json
    except ImportError as error:
        raise ArgumentTypeError(
            f"value must be bytes, str or None, not {type(value).__name__}: {JSON_EXTRA_HINT}"
        ) from error
    try:
        # Models are validated by their aliases, and a bare NaN is not JSON.
        return to_json(value, by_alias=True, inf_nan_mode="strings")
    except PydanticSerializationError as error:
        raise ArgumentTypeError(
            f"value must be bytes, str, None or convertible to JSON: {error}"
        ) from None


def decoder_for(annotation: Any) -> Decoder:
    """Returns the inverse of `encode_value` for a type. The decoder raises InvalidBody."""
    if annotation == bytes | None:
        return lambda body: body
    if annotation is bytes:
        return _required
    if annotation == str | None:
        return _text
    if annotation is str:
        return lambda body: _text(_required(body))
    return _validating_decoder(annotation)


def _validating_decoder(annotation: Any) -> Decoder:
    try:
        from pydantic import TypeAdapter, ValidationError
    except ImportError as error:
        raise ArgumentTypeError(f"cannot decode {annotation}: {JSON_EXTRA_HINT}") from error
    adapter = TypeAdapter(annotation)
    is_bytes = _is_kind_of(annotation, bytes)
    is_text = _is_kind_of(annotation, str)

    def decode(body: bytes | None) -> object:
        try:
            if body is None or is_bytes:
                return adapter.validate_python(body)
            if is_text:
                return adapter.validate_python(_text(body))
            return adapter.validate_json(body)
        except ValidationError as error:
            # Pydantic's own message quotes the body, which does not belong in logs.
            problems = [
                f"{'.'.join(map(str, ('body', *problem['loc'])))}: {problem['msg']}"
                for problem in error.errors()
            ]
            raise InvalidBody("; ".join(problems)) from None

    return decode


def _is_kind_of(annotation: Any, base: type) -> bool:
    """Returns whether all values of the annotation, apart from None, are instances of `base`."""
    origin, parts = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _is_kind_of(parts[0], base)
    if origin is Literal:
        return all(isinstance(part, base) for part in parts)
    if origin in (Union, UnionType):
        return all(part is NoneType or _is_kind_of(part, base) for part in parts)
    if isinstance(annotation, NewType):
        return _is_kind_of(annotation.__supertype__, base)
    return isinstance(annotation, type) and issubclass(annotation, base)


def _required(body: bytes | None) -> bytes:
    if body is None:
        raise InvalidBody("body: the value is null")
    return body


def _text(body: bytes | None) -> str | None:
    try:
        return None if body is None else body.decode()
    except UnicodeDecodeError as error:
        raise InvalidBody(f"body: invalid UTF-8 at byte {error.start}") from None
