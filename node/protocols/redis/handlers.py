"""Defines what the handler of a command is given, and what it may return.

A handler is `async def name(session, args)`, where `args` lacks the command's name and has the
length that the command table allows. It raises CommandError or RequestRefused.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.redis_streams.entries import EntryWriter, ReplyRoom
from node.api.redis_streams.groups import MISSING
from node.base.rpc.errors import RequestRefused

INTEGER_MAX = (1 << 63) - 1
OPTIONS_MAX = 4_096  # arguments of a command other than its fields, ids or keys
SYNTAX = "ERR syntax error"
NO_SUCH_KEY = "ERR no such key"

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")


class CommandError(Exception):
    """Becomes an error reply. Its text begins with the code, such as `ERR`."""


class Encoded(bytes):
    """A complete reply that is the same in RESP2 and RESP3."""

    __slots__ = ()


class EncodedParts(list[bytes]):
    """A complete reply in pieces, because copying a long one whole would take too long."""


class NullArray:
    """RESP2's null array. A reply of None is its null string."""


@dataclass(frozen=True, slots=True)
class Pairs:
    """A map in RESP3, and an array of pairs in RESP2. A dict is a flat array in RESP2."""

    pairs: list[tuple[bytes, object]]


OK = Encoded(b"+OK\r\n")
NULL_ARRAY = NullArray()

# Besides the types above, a reply is bytes, an int, None, a list, a dict or one of the two errors.
Reply = object


class Session(ReplyRoom, Protocol):
    """Describes a connection to its handlers. `writers` is a cache by key, which the connection
    clears when its user or its namespace changes. `may_block` is False within MULTI."""

    api: BrokerApi
    writers: dict[bytes, EntryWriter]
    may_block: bool

    def new_context(self) -> RequestContext: ...

    def waiting(self) -> AbstractContextManager[None]:
        """Marks the wait of a command with BLOCK, where a closing connection cancels it."""

    async def release_room(self) -> None:
        """Returns the memory that `await_room` has reserved for a large reply."""

    def stream(self, key: bytes) -> tuple[str, int]:
        """Returns the topic and the partition that a key names, whether or not they exist."""

    def possible_topics(self, key: bytes) -> list[str]:
        """Returns the full names of the topics whose changes can make a missing key appear."""

    async def create_stream(self, key: bytes) -> None:
        """Creates an empty stream that keeps its entries, unless the key exists."""


def encoded_array(elements: list[bytes]) -> EncodedParts:
    return EncodedParts((b"*%d\r\n" % len(elements), *elements))


def is_missing(refused: RequestRefused) -> bool:
    """Returns whether the refusal means that a key does not exist."""
    return refused.reason in ("TOPIC_NOT_FOUND", "PARTITION_NOT_FOUND")


async def unless_missing[T](call: Awaitable[T]) -> T | None:
    """Returns None if the key or the group does not exist."""
    try:
        return await call
    except RequestRefused as refused:
        if refused.reason in MISSING:
            return None
        raise


def bad_subcommand(command: str, name: bytes) -> CommandError:
    text = f"unknown subcommand or wrong number of arguments for '{name.decode()}'"
    return CommandError(f"ERR {text}. Try {command} HELP.")


def check_options(count: int) -> None:
    """Limits the number of options, which Redis's syntax allows to repeat without end."""
    if count > OPTIONS_MAX:
        raise CommandError(
            f"ERR a command may have {OPTIONS_MAX} arguments besides its fields, IDs or keys"
        )


def parse_integer(text: bytes, error: str = "ERR value is not an integer or out of range") -> int:
    if not _INTEGER.fullmatch(text):
        raise CommandError(error)
    value = int(text)
    if not -INTEGER_MAX - 1 <= value <= INTEGER_MAX:
        raise CommandError(error)
    return value
