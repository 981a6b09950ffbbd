"""Keeps the commands of one connection that have started, and sends their replies in order.

Commands finish in any order, but a client matches replies to commands only by their position. If
the second of three XADDs finishes first, its reply therefore waits for that of the first.

A running command also holds things: its input counts against the node's memory, and it may keep
other commands from starting or Pub/Sub messages from leaving. `run` and `run_alone` take these,
and `_release` gives them all back after the last reply.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from enum import Enum, auto
from typing import Any

from node.protocols.redis import pubsub
from node.protocols.redis.command import Command
from node.protocols.redis.entry_adding import (
    BatchReplies,
)
from node.protocols.redis.entry_ids import parse_id
from node.protocols.redis.handlers import CommandError, Reply
from node.protocols.redis.parser import CommandParser, size_of
from node.protocols.redis.reply_writer import ReplyWriter
from node.protocols.redis.session import (
    ClientSession,
)

_OTHERS_IN_FLIGHT_MAX = 256
_OVERLAPPING_IDS_MAX = 4_096
_FIRST_ID_AT = {"xack": 3, "xdel": 2}  # the index of the first entry id in a request
_PUBLISHING_COMMANDS = ("exec", *pubsub.PUBLISHING)

NO_REPLY = object()  # the result of work that the client has not asked for

_EntryIds = list[tuple[bytes, int]]  # each with its key
# This gets a command's result. It returns a further attempt, or None if the result is the reply.
Retry = Callable[[Reply], asyncio.Future[Reply] | None]


class Start(Enum):
    """The outcome of an attempt to start a command."""

    STARTED = auto()  # or even answered
    MUST_WAIT = auto()  # The connection tries again whenever it advances.


STARTED, MUST_WAIT = Start


class RunningCommands:
    """All running commands are of one kind. `advance` is called when further ones may start."""

    def __init__(
        self,
        session: ClientSession,
        parser: CommandParser,
        writer: ReplyWriter,
        advance: Callable[[], None],
    ) -> None:
        self.count = 0  # of the commands that have no reply yet
        self.command: Command | None = None  # their kind, or that of the last one if there are none
        self.is_exclusive = False  # No other command may start.
        self._session = session
        self._tasks = session.client.server.tasks
        self._parser = parser
        self._writer = writer
        self._advance = advance
        # Each has a future for a reply, the number of commands that it answers, and their Retry.
        self._pending: deque[tuple[asyncio.Future[Reply], int, Retry | None]] = deque()
        self._ids: set[tuple[bytes, int]] = set()  # that XACKs or XDELs are changing

    # --- starting

    def add(
        self,
        command: Command,
        reply: asyncio.Future[Reply],
        count: int = 1,
        retry: Retry | None = None,
    ) -> None:
        """Queues the reply to commands that hold nothing. Several have BatchReplies."""
        if not self._pending:
            self.command = command
            reply.add_done_callback(self._send_finished)  # Only the oldest has a callback.
        self._pending.append((reply, count, retry))
        self.count += count

    def add_last_reply(self, reply: Reply) -> None:
        """Queues a reply behind those of the running commands, of which there must be some."""
        assert self.command is not None
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        future.set_result(reply)
        self.add(self.command, future)

    def may_overlap(self, ids: _EntryIds | None) -> bool:
        """Returns whether a command with these `ids_of` may run beside those of its kind."""
        return (
            ids is not None
            and self.count < _OTHERS_IN_FLIGHT_MAX
            and len(self._ids) < _OVERLAPPING_IDS_MAX
            and self._ids.isdisjoint(ids)
        )

    def run(self, command: Command, request: list[bytes], ids: _EntryIds | None) -> None:
        """Runs the command's handler in a task. Without `ids`, no other command may join it."""
        session = self._session
        if session.subscriber is not None and command.name in _PUBLISHING_COMMANDS:
            session.subscriber.is_holding = True  # Its own messages follow the reply.
        session.is_blocked = command.is_blocking and _blocks(request)
        self._ids.update(ids or ())
        self._parser.held_bytes += size_of(request)
        self.is_exclusive = ids is None
        self.add(command, self._tasks.start(session.run(command, request), name="command"))

    def run_alone(
        self,
        command: Command,
        work: Coroutine[Any, Any, Reply],
        *,
        input_bytes: int = 0,
        retry: Retry | None = None,
    ) -> asyncio.Future[Reply]:
        """Runs `work` in a task. No later command starts until it replies or calls `admit_next`."""
        self._parser.held_bytes += input_bytes
        self.is_exclusive = True
        reply = self._tasks.start(work, name="command")
        self.add(command, reply, retry=retry)
        return reply

    # --- ending

    def admit_next(self) -> None:
        """Lets later commands start before the work of `run_alone` has its reply."""
        self.is_exclusive = False
        self._parser.held_bytes = 0
        asyncio.get_running_loop().call_soon(self._advance)

    def cancel(self) -> None:
        """Drops all replies. The client could no longer match later ones, so input ends too."""
        self._session.client.intake.discard()
        for reply, _, _ in self._pending:
            if isinstance(reply, asyncio.Task):
                reply.cancel()
        self._pending.clear()  # The callback of the oldest still runs, and calls `_release`.
        self.count = 0
        self._session.is_blocked = False

    def _send_finished(self, _oldest: asyncio.Future[Reply]) -> None:
        """Sends the replies up to the first one that is not ready."""
        pending = self._pending
        finished = list[Reply]()
        while pending and pending[0][0].done():
            future, count, retry = pending.popleft()
            if future.cancelled():
                self.cancel()
                break
            reply = future.result()
            if retry is not None and (attempt := retry(reply)) is not None:
                pending.appendleft((attempt, count, None))
                break
            self.count -= count
            if type(reply) is BatchReplies:
                finished += reply
            elif reply is not NO_REPLY:
                finished.append(reply)
        assert self.command is not None
        self._writer.send(self.command.label, finished)
        if pending:
            pending[0][0].add_done_callback(self._send_finished)
        else:
            self._release()
        self._advance()

    def _release(self) -> None:
        session = self._session
        self.is_exclusive = False
        session.is_blocked = False
        self._ids.clear()
        self._parser.held_bytes = 0
        if session.subscriber is not None:
            session.subscriber.is_holding = False
            session.subscriber.drain()


def ids_of(command: Command, request: list[bytes]) -> _EntryIds | None:
    """Returns the (key, id) pairs of an XACK or XDEL, or None if the command must run alone."""
    first = _FIRST_ID_AT.get(command.name)
    if first is None or len(request) > _OVERLAPPING_IDS_MAX:
        return None
    try:
        return [(request[1], parse_id(text)) for text in request[first:]]
    except CommandError:
        return None


def _blocks(request: list[bytes]) -> bool:
    return any(word[:6].lower() == b"block" for word in request[1:12])
