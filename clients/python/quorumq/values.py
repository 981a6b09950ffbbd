"""Converts between a program's values and the bodies of records.

JSON is the work of Pydantic, which is optional, and is imported only when a value needs it.
"""

from __future__ import annotations

from functools import cache
from types import ModuleType
from typing import Any

from quorumq.arguments import ArgumentTypeError
from quorumq.body_types import Decoder, InvalidBody, is_alias, text_of

Value = object  # bytes, str, None, or anything that Pydantic can write as JSON and read back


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
    while is_alias(plain):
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
