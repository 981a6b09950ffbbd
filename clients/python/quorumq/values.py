"""Converts between a program's values and the bodies of records.

JSON is the work of Pydantic, which is optional, and is imported only when a value needs it.
"""

from __future__ import annotations

from functools import cache, lru_cache, partial
from types import ModuleType, NoneType
from typing import Any, Protocol, Union, get_args, get_origin, runtime_checkable

from quorumq.arguments import ArgumentTypeError, wrong_type
from quorumq.body_types import Decoder, alternatives, is_alias, text_of
from quorumq.errors import InvalidBody

Value = object  # bytes, str, None, or anything that the client's codec can convert


@runtime_checkable
class Codec(Protocol):
    """Converts the values other than bytes, str and None. Pass one to `connect` as `codec`.

    To mix another format with JSON, derive from `JsonCodec`.
    """

    def encode(self, value: Any, /) -> bytes:
        """Returns the body for a value. An exception reaches the caller, and nothing is sent."""

    def decode(self, body: bytes, kind: Any, /) -> Any:
        """Returns the value of the type `kind` in a body. An exception makes the body invalid."""


class JsonCodec:
    """The default codec, which uses Pydantic and so needs the extra `json`."""

    def encode(self, value: Any, /) -> bytes:
        """Returns JSON. Raises TypeError if that would not decode to an equal value."""
        body: bytes = _pydantic_values().encode_json(value)
        return body

    def decode(self, body: bytes, kind: Any, /) -> Any:
        """Validates JSON as the type `kind`. Raises InvalidBody."""
        return _validating_decoder(kind)(body)


JSON = JsonCodec()


def checked_codec(codec: Codec | None) -> Codec:
    """Returns the codec that the option of `connect` selects."""
    if codec is None:
        return JSON
    if isinstance(codec, type) or not isinstance(codec, Codec):
        raise wrong_type("codec", "an object with the methods encode and decode", codec)
    return codec


def encode_value(value: Value, codec: Codec = JSON) -> bytes | None:
    """Returns bytes and None as they are, a str as UTF-8, and anything else as the codec does."""
    if value is None or type(value) is bytes:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, str):
        return value.encode()
    body = codec.encode(value)
    if not isinstance(body, bytes):  # None would delete a key of a compacted topic.
        raise wrong_type("the result of codec.encode", "bytes", body)
    return body


def decoder_for(annotation: Any, codec: Codec = JSON) -> Decoder:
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
    if type(codec) is JsonCodec or all(map(_bypasses_codec, alternatives(plain))):
        return _validating_decoder(annotation)
    if NoneType not in alternatives(plain):
        return lambda body: _decode(codec, plain, _required(body))
    decode = partial(_decode, codec, _without_none(plain))
    return lambda body: None if body is None else decode(body)


def _bypasses_codec(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, bytes | str | None)


def _without_none(annotation: Any) -> Any:
    if get_origin(annotation) is not Union:
        return annotation
    return Union[*(part for part in get_args(annotation) if part is not NoneType)]


def _decode(codec: Codec, kind: Any, body: bytes) -> Any:
    try:
        return codec.decode(body, kind)
    except InvalidBody, ArgumentTypeError:  # The latter is a fault of the type, not of the body.
        raise
    except Exception as error:
        raise InvalidBody(f"body: {type(error).__name__}: {error}") from error


def _validating_decoder(annotation: Any) -> Decoder:
    try:
        hash(annotation)
    except TypeError:  # `Annotated` can hold any object.
        return _cached_decoder.__wrapped__(annotation)
    return _cached_decoder(annotation)


@lru_cache(maxsize=256)
def _cached_decoder(annotation: Any) -> Decoder:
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
