"""Reads the fields of a record's JSON body, for the filter of a search."""

from __future__ import annotations

import json
import re
from codecs import BOM_UTF8
from contextlib import suppress

import orjson

# Parsing cannot pause, so a node parses no larger document. This is also the most that SNS allows.
DOCUMENT_BYTES_MAX = 1 << 20
_CONTAINERS_MAX = 128 << 10  # Arrays and objects take most of the time. 256 KiB can have no more.
_START = re.compile(rb"(?:%b)?[ \t\r\n]{0,4096}[\[{]" % BOM_UTF8)
_EXACT_MAX = float(1 << 63)  # orjson rounds larger integers to floats.

Path = tuple[str | int, ...]  # the names of members and the indexes of elements

MISSING = object()  # The object or array exists, but lacks the field.
UNREACHABLE = object()  # The body is not JSON, or has no object or array where the field would be.


def is_quick_to_parse(data: bytes) -> bool:
    """Returns whether a node may parse a document on its event loop."""
    if len(data) <= 2 * _CONTAINERS_MAX:
        return True
    if len(data) > DOCUMENT_BYTES_MAX:
        return False
    return data.count(b"[") + data.count(b"{") <= _CONTAINERS_MAX


def may_have_fields(data: bytes) -> bool:
    """Returns whether a body begins like a JSON object or array."""
    return _START.match(data) is not None


def syntax_problem(data: bytes) -> str | None:
    """Returns why a body is not JSON as RFC 8259 defines it, or None if it is."""
    try:
        orjson.loads(data)
    except orjson.JSONDecodeError as error:
        return str(error)
    return None


class JsonBody:
    """Parses a body, which may be any bytes."""

    __slots__ = ("_data", "_document", "_is_exact")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._document: object = None
        self._is_exact = False
        if may_have_fields(data):
            try:
                self._document = orjson.loads(data)
            except orjson.JSONDecodeError:
                self._parse_exactly()

    def field(self, path: Path) -> object:
        """Returns a JSON value, with a string as UTF-8, or else MISSING or UNREACHABLE."""
        value = self._document
        for step in path:
            if type(value) is dict and type(step) is str:
                value = value.get(step, MISSING)
            elif type(value) is list and type(step) is int:
                value = value[step] if step < len(value) else MISSING
            else:
                return UNREACHABLE
        if type(value) is str:
            return value.encode(errors="surrogatepass")
        if type(value) is float and abs(value) >= _EXACT_MAX and not self._is_exact:
            self._parse_exactly()
            return self.field(path)
        return value

    def _parse_exactly(self) -> None:
        """Uses the slower parser of the standard library, which keeps long integers. It also
        accepts what common encoders write and orjson refuses: NaN, a byte order mark, and half of
        a surrogate pair."""
        self._is_exact = True
        self._document = None
        with suppress(ValueError, RecursionError):
            self._document = json.loads(self._data)
