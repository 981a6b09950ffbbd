"""Encodes the replies of handlers in RESP2 and RESP3, and the broker's refusals as errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from node.protocols.redis.handlers import CommandError, Encoded, NullArray, Pairs, Reply
from node.rpc.errors import refused_of

# Clients choose their exception by the first word.
_CODES = {"PERMISSION_DENIED": "NOPERM", "UNAUTHENTICATED": "NOAUTH", "DISK_FULL": "OOM"}


class Members(list[Reply]):
    """Is a set in RESP3, and an array in RESP2."""


class Text(str):
    """Is a verbatim string in RESP3, which redis-cli prints without quotes."""

    __slots__ = ()


def status(text: str) -> Encoded:
    return Encoded(b"+%b\r\n" % text.encode())


def quoted(argument: bytes, length_max: int = 128) -> str:
    """Returns an argument for the text of an error, which then contains the same bytes."""
    return argument[:length_max].partition(b"\0")[0].decode(errors="surrogateescape")


def error_text(failure: BaseException) -> str:
    """Returns the reply to any exception. Some clients repeat a command after TRYAGAIN, so only a
    command that has had no effect gets that code."""
    if isinstance(failure, CommandError):
        return str(failure)
    refused = refused_of(failure)
    error = refused.error
    if not error.outcome_known:
        return f"ERR outcome unknown: {error.message}"
    code = _CODES.get(refused.reason, "TRYAGAIN" if error.retriable else "ERR")
    return f"{code} {error.message}"


def encode(reply: Reply, version: int) -> bytes:
    parts: list[bytes] = []
    _add(parts.append, reply, version == 3)
    return b"".join(parts)


def _add(add: Callable[[bytes], None], reply: Any, is_resp3: bool) -> None:
    kind = type(reply)
    if kind is bytes:
        add(b"$%d\r\n%b\r\n" % (len(reply), reply))
    elif kind is Encoded:
        add(reply)
    elif isinstance(reply, int):
        add(b":%d\r\n" % reply)
    elif isinstance(reply, list | tuple):
        add((b"~%d\r\n" if kind is Members and is_resp3 else b"*%d\r\n") % len(reply))
        for element in reply:
            if type(element) is Encoded:
                add(element)
            else:
                _add(add, element, is_resp3)
    elif kind is Pairs and not is_resp3:
        _add(add, reply.pairs, is_resp3)
    elif kind is Pairs or isinstance(reply, dict):
        pairs = reply.pairs if kind is Pairs else reply.items()
        add(b"%%%d\r\n" % len(pairs) if is_resp3 else b"*%d\r\n" % (2 * len(pairs)))
        for key, value in pairs:
            _add(add, key, is_resp3)
            _add(add, value, is_resp3)
    else:
        add(_scalar(reply, is_resp3))


def _scalar(reply: Any, is_resp3: bool) -> bytes:
    if reply is None:
        return b"_\r\n" if is_resp3 else b"$-1\r\n"
    if isinstance(reply, NullArray):
        return b"_\r\n" if is_resp3 else b"*-1\r\n"
    if isinstance(reply, BaseException):
        line = error_text(reply).replace("\r", " ").replace("\n", " ")
        return b"-%b\r\n" % line.encode(errors="surrogateescape")
    data = reply.encode() if isinstance(reply, str) else bytes(reply)
    if is_resp3 and isinstance(reply, Text):
        return b"=%d\r\ntxt:%b\r\n" % (len(data) + 4, data)
    return b"$%d\r\n%b\r\n" % (len(data), data)
