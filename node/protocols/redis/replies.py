"""Encodes the replies of handlers in RESP2 and RESP3, and the broker's refusals as errors."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from node.base.rpc.errors import refused_of
from node.base.work.steps import Steps, completed
from node.protocols.redis.handlers import (
    CommandError,
    Encoded,
    EncodedParts,
    NullArray,
    Pairs,
    Reply,
)

CONTAINERS = (list, tuple, dict, Pairs)
_PARTS_PER_STEP = 1_024
_COPIED_BYTES_MAX = 4_096
# Clients choose their exception by the first word.
_CODES = {
    "PERMISSION_DENIED": "NOPERM",
    "UNAUTHENTICATED": "NOAUTH",
    "DISK_FULL": "OOM",
    "READ_ONLY": "READONLY",
}


class Members(list[Reply]):
    """A set in RESP3, and an array in RESP2."""


class Text(str):
    """A verbatim string in RESP3, which redis-cli prints without quotes."""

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


def encode(reply: Reply, version: int) -> Sequence[bytes]:
    """Returns the pieces of a reply that is short or already encoded."""
    if type(reply) is EncodedParts:
        return reply
    if isinstance(reply, CONTAINERS):
        return completed(encoding(reply, version))
    return (_scalar(reply, version == 3),)


def encoding(reply: Reply, version: int) -> Steps[EncodedParts]:
    """Encodes a reply of any length in steps, depth first, with a stack of iterators."""
    encoded = EncodedParts()
    parts = list[bytes]()  # small pieces, which are joined before they go to `encoded`
    is_resp3 = version == 3
    open_containers: list[Iterator[Any]] = [iter((reply,))]
    while open_containers:
        for element in open_containers[-1]:
            if len(parts) >= _PARTS_PER_STEP:
                encoded.append(b"".join(parts))
                parts.clear()
                yield
            if type(element) is EncodedParts:
                if sum(map(len, element)) < _COPIED_BYTES_MAX:
                    parts += element
                else:  # Large pieces are passed on without being copied.
                    encoded += (b"".join(parts), *element)
                    parts.clear()
            elif isinstance(element, CONTAINERS):
                head, elements = _opened(element, is_resp3)
                parts.append(head)
                open_containers.append(elements)
                break  # The outer container's iterator continues when this one is exhausted.
            else:
                parts.append(_scalar(element, is_resp3))
        else:
            open_containers.pop()
    encoded.append(b"".join(parts))
    return encoded


def _opened(container: Any, is_resp3: bool) -> tuple[bytes, Iterator[Any]]:
    """Returns the head of a container, and its elements.

    `Pairs` and a dict are both maps in RESP3. In RESP2, the first is an array of pairs and the
    second a flat array.
    """
    kind = type(container)
    if kind is Pairs and not is_resp3:
        container = container.pairs
    elif kind is Pairs or isinstance(container, dict):
        pairs = container.pairs if kind is Pairs else container.items()
        head = b"%%%d\r\n" % len(pairs) if is_resp3 else b"*%d\r\n" % (2 * len(pairs))
        return head, chain.from_iterable(pairs)
    head = b"~%d\r\n" if kind is Members and is_resp3 else b"*%d\r\n"
    return head % len(container), iter(container)


def _scalar(reply: Any, is_resp3: bool) -> bytes:
    if type(reply) is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if isinstance(reply, Encoded):
        return reply
    if isinstance(reply, int):
        return b":%d\r\n" % reply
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
