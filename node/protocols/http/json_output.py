"""Encodes responses as JSON. A large one is encoded in pieces, so that other threads can run."""

from __future__ import annotations

import json
from collections.abc import Iterator

_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
_PIECE_CHARACTERS = 256 << 10
# A document that is rendered from more bytes than this may take too long for one call.
_WHOLE_BYTES_MAX = 256 << 10
# A long list of items that average at most this size is encoded many items at a time.
_SMALL_ITEM_BYTES_MAX = 512
_SMALL_ITEMS_PER_PIECE = 64


def encode(document: object, size: int = 0) -> bytes:
    """Encodes a document that was rendered from about `size` bytes. None is no document."""
    if document is None:
        return b""
    if size <= _WHOLE_BYTES_MAX:
        return f"{_encode(document)}\n".encode()
    if isinstance(document, list) and size <= len(document) * _SMALL_ITEM_BYTES_MAX:
        pieces = _pieces_of_small_items(document)
    else:
        pieces = _pieces(document, 0)
    return b"".join([*(piece.encode() for piece in pieces), b"\n"])


def _pieces_of_small_items(items: list[object]) -> Iterator[str]:
    for first in range(0, len(items), _SMALL_ITEMS_PER_PIECE):
        yield "," if first else "["
        yield _encode(items[first : first + _SMALL_ITEMS_PER_PIECE])[1:-1]
    yield "]"


def _pieces(value: object, depth: int) -> Iterator[str]:
    """The encoder holds the GIL, so it gets one item of a list or a part of a text at a time."""
    if isinstance(value, str) and len(value) > _PIECE_CHARACTERS:
        yield '"'
        for at in range(0, len(value), _PIECE_CHARACTERS):
            yield _encode(value[at : at + _PIECE_CHARACTERS])[1:-1]
        yield '"'
    elif isinstance(value, dict) and value and (depth == 0 or _is_large(value)):
        for index, (name, item) in enumerate(value.items()):
            separator = "," if index else "{"
            yield f"{separator}{_encode(str(name))}:"
            yield from _pieces(item, depth + 1)
        yield "}"
    elif isinstance(value, list) and value:
        for index, item in enumerate(value):
            yield "," if index else "["
            yield from _pieces(item, depth + 1)
        yield "]"
    else:
        yield _encode(value)


def _is_large(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_is_large, value.values()))
    if isinstance(value, list):
        return any(map(_is_large, value))
    return isinstance(value, str) and len(value) > _PIECE_CHARACTERS // 32
