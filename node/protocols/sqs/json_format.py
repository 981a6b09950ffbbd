"""Parses requests of the JSON 1.0 protocol, and renders large responses in parts.

Parsing runs as `Steps`: `pass_over` ends a step after a scan of many bytes, so that a large
request shares the event loop with others.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import orjson

from node.base.work.steps import Steps, pass_over, slices
from node.protocols.sqs.errors import SqsError, quoted
from node.protocols.sqs.shapes import REQUESTS, ListShape, MapShape, Parameters, Shape

_TARGET_PREFIX = "AmazonSQS."
# A valid request has about 1,000 values. Megabytes of tiny ones would block the event loop and
# take 30 times their size in memory.
_VALUES_MAX = 10_000


def operation_of(target: str) -> str:
    """Returns the operation that an X-Amz-Target header names."""
    operation = target.removeprefix(_TARGET_PREFIX)
    if not target:
        raise SqsError("MissingAction", "The request must contain the header X-Amz-Target.")
    if operation == target or operation not in REQUESTS:
        message = f"The action {quoted(operation)} is not valid for this endpoint."
        raise SqsError("InvalidAction", message)
    return operation


def parse(operation: str, body: bytes) -> Steps[Parameters]:
    document = (yield from parse_bounded(body)) if body else {}
    parameters: Parameters = _checked(document, REQUESTS[operation], "the request")
    return parameters


def parse_bounded(body: bytes) -> Steps[Any]:
    """Parses untrusted JSON within a bound on time and memory. Raises SqsError."""
    if len(body) > _VALUES_MAX and (yield from _has_too_many_values(body)):
        raise _malformed(f"The request has more than {_VALUES_MAX} values.")
    yield from pass_over(len(body))
    try:
        return orjson.loads(body)
    except orjson.JSONDecodeError as error:
        raise _malformed(f"The request is not valid JSON: {error}.") from None


def _has_too_many_values(body: bytes) -> Steps[bool]:
    """Estimates the number of values from the separators, without parsing the JSON."""
    if _separators(body) <= _VALUES_MAX:
        return False
    # Message bodies are often JSON themselves, so only what is outside of strings may count.
    unescaped = body
    for escape in (b"\\\\", b'\\"'):
        yield from pass_over(len(body))
        unescaped = unescaped.replace(escape, b"")
    yield from pass_over(len(body))
    if unescaped.count(b'"') > 4 * _VALUES_MAX:
        return True
    outside_strings = b"".join(unescaped.split(b'"')[::2])
    return _separators(outside_strings) > _VALUES_MAX


def _separators(data: bytes) -> int:
    return data.count(b",") + data.count(b"[") + data.count(b"{")


def _checked(value: Any, shape: Shape, name: str) -> Any:
    """Returns the value without nulls and unknown members, which newer SDKs may send."""
    kind = type(value)
    if kind is shape:
        return value
    if kind is dict and isinstance(shape, dict):
        return {
            key: member if type(member) is shape[key] else _checked(member, shape[key], key)
            for key, member in value.items()
            if member is not None and key in shape
        }
    if kind is list and isinstance(shape, ListShape):
        return [_checked(item, shape.item, name) for item in value if item is not None]
    if isinstance(shape, MapShape):
        if kind is dict:
            return {k: _checked(v, shape.value, name) for k, v in value.items() if v is not None}
        if value == []:  # PHP encodes an empty map like this.
            return {}
    # Some SDKs pass on a number that the application gave as text, as from the environment.
    if shape is int:
        is_digits = kind is str and len(value) < 10 and value.isascii() and value.isdigit()
        is_whole_float = kind is float and abs(value) < 2**31 and value.is_integer()
        if is_digits or is_whole_float:
            return int(value)
    raise _malformed(f"A value in {name} has the wrong type.")


def parts_of(value: Any) -> Iterator[bytes]:
    """Yields what `orjson.dumps` returns, which blocks for long on megabytes of quotes."""
    if isinstance(value, str):
        yield b'"'
        yield from (orjson.dumps(part)[1:-1] for part in slices(value))
        yield b'"'
    elif isinstance(value, dict) and value:
        for number, (name, member) in enumerate(value.items()):
            yield (b"," if number else b"{") + orjson.dumps(name) + b":"
            yield from parts_of(member)
        yield b"}"
    elif isinstance(value, list) and value:
        for number, item in enumerate(value):
            yield b"," if number else b"["
            yield from parts_of(item)
        yield b"]"
    else:
        yield orjson.dumps(value)


def _malformed(message: str) -> SqsError:
    return SqsError("SerializationException", message)
