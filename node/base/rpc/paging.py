"""Divides listings into pages.

A page token holds the last key of its page, so an item that is created or deleted between two pages
neither repeats nor hides another.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Sequence

from node.base.rpc.errors import bad_request

PAGE_SIZE = 100
PAGE_SIZE_MAX = 1_000
_VERSION = b"1"  # of the token's form
_TOKEN_BYTES_MAX = 4_000  # Names are shorter, and Python refuses to parse a longer number.


def page_size(asked: int) -> int:
    """Raises RequestRefused BAD_REQUEST."""
    if asked > PAGE_SIZE_MAX:
        raise bad_request("page_size", f"{asked} is above {PAGE_SIZE_MAX}")
    return asked or PAGE_SIZE


def after_of(token: str) -> str | None:
    """Returns the last key of the previous page, or None for the first. Raises BAD_REQUEST."""
    if not token:
        return None
    try:
        if len(token) > _TOKEN_BYTES_MAX:
            raise ValueError(f"it has more than {_TOKEN_BYTES_MAX} bytes")
        data = base64.b64decode(token.encode(), altchars=b"-_", validate=True)
        version, _, key = data.partition(b":")
        if version != _VERSION:
            raise ValueError("another version")
        return key.decode()
    except ValueError as error:
        raise bad_request("page_token", f"{token[:80]!r} is no page token: {error}") from error


def token_of(key: str) -> str:
    return base64.urlsafe_b64encode(_VERSION + b":" + key.encode()).decode()


def page[T](
    items: Sequence[T], key: Callable[[T], str], *, size: int, token: str
) -> tuple[list[T], str]:
    """Takes items sorted by key, and returns one page and the token of the next."""
    size = page_size(size)
    after = after_of(token)
    rest = items if after is None else [item for item in items if key(item) > after]
    chosen = list(rest[:size])
    return chosen, token_of(key(chosen[-1])) if len(rest) > size else ""
