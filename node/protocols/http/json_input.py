"""Parses request bodies within bounds, and reads typed values from them.

Errors name the field but never quote its value, which may be a secret.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Collection
from itertools import accumulate
from typing import Any, NoReturn

from node.base.rpc.errors import RequestRefused, bad_request
from node.protocols.http.errors import HttpRefused

DEPTH_MAX = 32
# The parser holds the GIL, and a value takes up to 25 times its size in memory.
VALUES_MAX = 50_000
NUMBER_MAX = (1 << 53) - 1
UINT32_MAX = (1 << 32) - 1

JsonObject = dict[str, Any]

_DECIMAL = re.compile(r"-?[0-9]{1,20}")
_NOT_BRACKETS = bytes(set(range(256)) - set(b"[]{}"))
_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")


def parse_body(body: bytes) -> JsonObject:
    """Returns the object in `body`. An empty body is an empty object. Raises RequestRefused."""
    if not body:
        return {}
    _check_structure(body)
    try:
        document = json.loads(
            body.decode("utf-8-sig"),
            object_pairs_hook=_without_duplicates,
            parse_constant=_reject_constant,
            parse_int=_short_integer,
        )
    except UnicodeDecodeError:
        raise RequestRefused("BAD_REQUEST", "the body is not valid UTF-8") from None
    except json.JSONDecodeError as error:
        text = f"the body is not valid JSON: {error.msg} at line {error.lineno}:{error.colno}"
        raise RequestRefused("BAD_REQUEST", text) from None
    if not isinstance(document, dict):
        raise RequestRefused("BAD_REQUEST", "the body must be a JSON object")
    return document


def _check_structure(body: bytes) -> None:
    """Limits the number of values and their depth, without parsing the document."""
    unescaped = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    # A value has at most four quotes, including those of its name.
    parts = unescaped.split(b'"', 4 * VALUES_MAX + 1)
    structure = b"".join(parts[::2])  # the text outside strings
    has_too_many_strings = len(parts) > 4 * VALUES_MAX + 1
    if has_too_many_strings or sum(map(structure.count, b",[{")) > VALUES_MAX:
        text = f"the body has more than {VALUES_MAX} JSON values; send less at a time"
        raise HttpRefused(413, text, limit=("json_values_max", VALUES_MAX))
    brackets = structure.translate(None, _NOT_BRACKETS)[: 2 * VALUES_MAX]
    depths = accumulate(1 if bracket in b"[{" else -1 for bracket in brackets)
    if max(depths, default=0) > DEPTH_MAX:
        raise RequestRefused("BAD_REQUEST", f"the body is nested more than {DEPTH_MAX} levels deep")


def _without_duplicates(pairs: list[tuple[str, Any]]) -> JsonObject:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise RequestRefused("BAD_REQUEST", "an object in the body has the same field twice")
    return fields


def _reject_constant(name: str) -> NoReturn:
    raise RequestRefused("BAD_REQUEST", f'{name} is not valid JSON; write "{name}"')


def _short_integer(digits: str) -> int | float:
    """Avoids converting long integers, which takes quadratic time. No field accepts them."""
    return int(digits) if len(digits) <= 21 else float(digits)


def field_path(parent: str, name: str) -> str:
    """Returns the path of a field. The name may come from the client, so it is made printable."""
    shown = name[:100].encode(errors="replace").decode()
    return f"{parent}.{shown}" if parent else shown


def as_object(value: object, path: str, known: Collection[str]) -> JsonObject:
    """Rejects unknown fields, because their data would be lost silently."""
    if not isinstance(value, dict):
        raise bad_request(path, "must be an object")
    for name in value:
        if name not in known:
            raise bad_request(field_path(path, name), "is not a known field")
    return value


def as_array(value: object, path: str, least: int, most: int) -> list[Any]:
    if not isinstance(value, list):
        raise bad_request(path, "must be an array")
    if not least <= len(value) <= most:
        raise bad_request(path, f"has {len(value)} items; {least} to {most} are allowed")
    return value


def as_integer(value: object, path: str, least: int = 0, most: int = NUMBER_MAX) -> int:
    """Also accepts `3.0` and `"3"`, as protobuf JSON does."""
    if (isinstance(value, float) and value.is_integer()) or (
        isinstance(value, str) and _DECIMAL.fullmatch(value)
    ):
        value = int(value)
    if not isinstance(value, int) or isinstance(value, bool) or not least <= value <= most:
        raise bad_request(path, f"must be an integer from {least} to {most}")
    return value


def as_double(value: object, path: str) -> float:
    if value in ("NaN", "Infinity", "-Infinity") or type(value) in (int, float):
        return float(str(value))
    raise bad_request(path, 'must be a number, "NaN", "Infinity" or "-Infinity"')


def as_boolean(value: object, path: str) -> bool:
    if not isinstance(value, bool):
        raise bad_request(path, "must be true or false")
    return value


def as_utf8(value: object, path: str) -> bytes:
    if not isinstance(value, str):
        raise bad_request(path, "must be a string")
    try:
        return value.encode()
    except UnicodeEncodeError:
        raise bad_request(path, "contains an unpaired surrogate") from None


def as_text(value: object, path: str) -> str:
    return as_utf8(value, path).decode()


def as_choice(value: object, path: str, choices: Collection[str]) -> str:
    if not isinstance(value, str) or value not in choices:
        raise bad_request(path, f"must be one of {', '.join(choices)}")
    return value


def as_base64(value: object, path: str) -> bytes:
    """Accepts the standard and the URL-safe alphabet, with or without padding."""
    text = as_utf8(value, path).translate(_FROM_URL_SAFE)
    try:
        return base64.b64decode(text + b"=" * (-len(text) % 4), validate=True)
    except ValueError:
        raise bad_request(path, "is not valid base64") from None
