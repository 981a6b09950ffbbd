"""Sends the same commands to Redis and to quorumq."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from tests.redis.parity.normalisation import HOUR_MS, normalised
from tests.redis.parity.wire import Command, Line, Map, RespConnection

_BLOCKED_S = 0.5
_CLOCK_ID = re.compile(rb"\b\d{13}-\d+")


def parsed(text: str) -> list[Command]:
    """Returns the commands of a pipeline, which are separated by semicolons."""
    return [tuple(word.encode() for word in shlex.split(part)) for part in text.split(";")]


def shown(step: Sequence[Command]) -> str:
    words = ([word.decode(errors="backslashreplace") for word in command] for command in step)
    return "; ".join(" ".join(word or "''" for word in command) for command in words)


class ServerPair:
    """Holds one connection to each node, and as many to Redis. Successive steps take turns."""

    def __init__(self, connections: list[tuple[RespConnection, RespConnection]]) -> None:
        self.connections = connections
        self.steps: list[Sequence[Command]] = []
        self._our_ids: dict[bytes, bytes] = {}
        self._their_ids: dict[bytes, bytes] = {}

    def run(self, step: Sequence[Command]) -> tuple[list[Any], list[Any]]:
        """Returns the normalised replies of Redis and quorumq to a pipeline, with Redis's ids."""
        reference, node = self.connections[len(self.steps) % len(self.connections)]
        self.steps.append(step)
        # Claims are ordered by delivery time, so two steps must not share a millisecond.
        time.sleep(0.001)
        theirs = reference.call(step)
        ours = node.call([tuple(_translated(list(command), self._our_ids)) for command in step])
        for (command, their), (_, our) in zip(
            _results(step, theirs), _results(step, ours), strict=False
        ):
            if command[0].upper() == b"XADD" and _is_from_clock(their) and _is_from_clock(our):
                self._our_ids.setdefault(their, our)
                self._their_ids.setdefault(our, their)
        ours = _translated(ours, self._their_ids)
        for command, reply in (*_results(step, theirs), *_results(step, ours)):
            normalised(command, reply)
        return theirs, ours

    def require(self, step: Sequence[Command]) -> list[Any]:
        """Returns the replies, which must be the same."""
        theirs, ours = self.run(step)
        assert ours == theirs, "\n".join(
            [*map(shown, self.steps), f"Redis:   {theirs}", f"quorumq: {ours}"]
        )
        return theirs

    def wake(self, read: list[Command], change: list[Command]) -> list[Any]:
        """Returns each server's reply to a read that blocks until another client's change."""
        replies = []
        for reader, writer in zip(*self.connections[:2], strict=True):
            reader.send(read)
            assert reader.stays_silent(_BLOCKED_S), f"the read returned {reader.read()}"
            writer.call(change)
            replies.append(reader.read())
        return replies


def _results(step: Sequence[Command], replies: list[Any]) -> Iterator[tuple[Command, Any]]:
    """Pairs each command with its result, which for a queued command is part of EXEC's reply."""
    queued: list[Command] = []
    for command, reply in zip(step, replies, strict=True):
        if reply == Line(b"+QUEUED"):
            queued.append(command)
        elif command[0].upper() == b"EXEC" and isinstance(reply, list):
            yield from zip(queued, reply, strict=False)
        else:
            yield command, reply


def _is_from_clock(reply: Any) -> bool:
    if not isinstance(reply, bytes) or not _CLOCK_ID.fullmatch(reply):
        return False
    return abs(int(reply[:13]) - time.time() * 1000) < HOUR_MS


def _translated(value: Any, ids: dict[bytes, bytes]) -> Any:
    if isinstance(value, bytes):
        return _CLOCK_ID.sub(lambda match: ids.get(match[0], match[0]), value)
    if isinstance(value, Map):
        return Map(_translated(value.keys_and_values, ids))
    return [_translated(item, ids) for item in value] if isinstance(value, list) else value


@contextmanager
def server_pair(reference: str, nodes: Sequence[str], protocol: int) -> Iterator[ServerPair]:
    """Connects to both servers and deletes all their streams."""
    with ExitStack() as stack:

        def opened(address: str) -> RespConnection:
            return stack.enter_context(closing(RespConnection(address, protocol)))

        pair = ServerPair([(opened(reference), opened(node)) for node in nodes])
        pair.require(parsed("FLUSHDB"))
        yield pair
