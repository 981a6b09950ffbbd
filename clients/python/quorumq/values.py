"""Converts between a program's values and the bodies of records.

JSON is the work of Pydantic, which is optional, and is imported only when a value needs it.
"""

from __future__ import annotations

from quorumq.arguments import ArgumentTypeError

Value = object  # bytes, str, None, or anything that Pydantic can write as JSON

JSON_EXTRA_HINT = "JSON needs Pydantic 2.8 or later; install it, or quorumq with the extra `json`"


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
