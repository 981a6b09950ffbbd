"""Runs one Redis connection, and decides when each of its commands may start.

Redis runs a client's commands one after another, and clients rely on that when they send many at
once. Here most commands take a Raft round, so strictly serial execution would make a pipeline slow.
Commands therefore run together where a client cannot tell the difference:

    XADD s * n 1     starts
    XADD s * n 2     starts at once, because entries are queued in order (pipelined_adds.py)
    XLEN s           waits for both replies, so it counts both entries
    XACK s g 1-0     waits for the reply to XLEN
    XACK s g 2-0     starts with the first XACK, because it names another entry

Only consecutive commands of one kind overlap: XADDs, PUBLISHes, or XACKs or XDELs of different ids.
Replies leave in the order of the commands (running_commands.py). A reply also follows the Pub/Sub
messages that arrived before its command.

Every event that may let a command start calls `advance`: new input, a reply, or room for output.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import islice

from node.api.admin.connections.model import ConsumerState
from node.api.auth.credentials import Credentials
from node.base.rpc.errors import RequestRefused
from node.protocols.connection.client import ClientConnection
from node.protocols.connection.login import Login
from node.protocols.connection.reservations import LARGE_BODY_BYTES
from node.protocols.connection.server import ProtocolServer
from node.protocols.redis import pubsub, transactions
from node.protocols.redis.command import Command, find_command
from node.protocols.redis.handlers import CommandError, Reply
from node.protocols.redis.parser import COMMAND_BYTES_MAX, CommandParser, ProtocolError
from node.protocols.redis.pipelined_adds import PipelinedAdds
from node.protocols.redis.reply_writer import ReplyWriter
from node.protocols.redis.running_commands import (
    MUST_WAIT,
    NO_REPLY,
    STARTED,
    RunningCommands,
    Start,
    ids_of,
)
from node.protocols.redis.session import (
    ClientSession,
    SharedBySessions,
    as_reply,
)
from quorumq.v1.connections_pb2 import CONSUMER_KIND_PUSH

LOGIN_S_MAX = 30.0
# Many clients send a whole pipeline before they read, so commands continue up to this backlog.
UNREAD_BYTES_MAX = 32 << 20
LISTED_SUBSCRIPTIONS_MAX = 1_000
_PUBLISHES_IN_FLIGHT_MAX = 8_192
_COMMANDS_PER_TURN = 1_024
_SINGLE_WEIGHT = 3  # the share of a turn that a command takes, where an XADD in a batch takes 1
_READ_AHEAD_BYTES = 64 << 10  # Reading goes on behind a blocked command, to notice a disconnect.
_HTTP_WORDS = (b"post", b"host:")
_LOGIN_OPERATION = "RedisConnect"


class RedisConnection(ClientConnection):
    """Takes commands from the parser, starts each when its turn has come, and sends the replies."""

    closing_log_format = "closing the Redis connection of %s: %a"

    def __init__(self, server: ProtocolServer, shared: SharedBySessions) -> None:
        self._commands = CommandParser()
        super().__init__(server, self._commands, _LOGIN_OPERATION)
        self.session = ClientSession(self, shared)
        self._table = shared.table
        self._writer = ReplyWriter(self.session)
        self._running = RunningCommands(self.session, self._commands, self._writer, self.advance)
        self._adds = PipelinedAdds(self.session, self._running, self.activity)
        self._has_eof = False
        self.expect_login(LOGIN_S_MAX)

    # --- the connection layer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.session.shared.sessions[self.session] = None
        super().connection_made(transport)

    def eof_received(self) -> bool:
        """A script that pipes commands into a socket still waits for the replies."""
        self._has_eof = True
        self.advance()
        return True

    def advance(self) -> None:
        """Starts the commands that can start, and closes the connection once nothing is left to
        do."""
        intake = self.intake
        if self.server.is_stopping and self.ending is None:  # It has only just connected.
            intake.discard()
        is_waiting = intake.is_paused if intake.is_stopped else self._start_commands() is MUST_WAIT
        if self._is_wait_abandoned():
            self._running.cancel()
        if not self._running.count:
            if self.is_lost and (intake.is_discarding or not is_waiting):
                intake.discard()
                self.release()
            elif intake.is_discarding or (self._has_eof and not is_waiting):
                self.output.close()
        is_full = is_waiting and self._commands.waiting_bytes >= _READ_AHEAD_BYTES
        intake.settle(is_full=is_full or self._has_eof)

    def _is_wait_abandoned(self) -> bool:
        """Returns whether a command with BLOCK must end without a reply. A closing connection
        answers one that is reading, because its entries are already pending for the consumer."""
        session = self.session
        is_closing = self.intake.is_discarding or self._has_eof
        return session.is_blocked and (self.is_lost or (is_closing and session.is_waiting))

    def end_abandoned_wait(self) -> None:
        """Is called by a command that begins to wait."""
        if self._is_wait_abandoned():
            asyncio.get_running_loop().call_soon(self.advance)

    def expects_small_output(self) -> bool:
        return not self.session.is_bulk_client

    def resume_output(self) -> None:
        self.session.output_resumed.set()
        if self.session.subscriber is not None:
            self.advance()  # Messages could otherwise use up every turn.
            self.session.subscriber.drain()
        self.advance()

    def untaken_bytes(self) -> int:
        return self._commands.waiting_bytes

    def shut_down(self, why: str, within_s: float) -> None:
        self.intake.discard()
        self.advance()

    def on_lost(self) -> None:
        self.session.output_resumed.set()
        del self.session.shared.sessions[self.session]
        if self.session.subscriber is not None:
            self.session.subscriber.close()
        self.activity.is_closed = True
        self.login.end()
        self.intake.stop_pausing()
        self.advance()  # A client that wants no replies may close after its last command.

    def terminate(self) -> None:
        self.abort()
        self._running.cancel()
        self.advance()

    def on_revoked(self, why: str) -> None:
        self.abort("its credentials are no longer valid")

    def consumers(self) -> Iterator[ConsumerState]:
        yield from super().consumers()
        if (subscriber := self.session.subscriber) is not None:
            for subscription in islice(subscriber.subscriptions(), LISTED_SUBSCRIPTIONS_MAX):
                name = subscription.pattern.encode("latin-1").decode(errors="replace")
                yield ConsumerState(CONSUMER_KIND_PUSH, name, subscription.space.namespace)

    # --- the login

    async def log_in(self, credentials: Credentials | None) -> None:
        login = self.new_login()
        await login.complete(credentials)
        self._replace_login(login)
        self.clear_deadline()
        self.server.listener.mark_busy(self.transport)

    def log_out(self) -> None:
        self._replace_login(self.new_login())
        self.activity.login = None
        self.activity.user = ""
        self.expect_login(LOGIN_S_MAX)

    def _replace_login(self, login: Login) -> None:
        self.login.end()
        self.login = login
        self.session.writers.clear()
        if self.is_lost:
            login.end()

    # --- starting commands

    def _start_commands(self) -> Start:
        """Returns STARTED if no complete command is left, and MUST_WAIT if there may be one."""
        ready = self._commands.ready
        started = 0
        self._commands.begin_turn()
        while started < _COMMANDS_PER_TURN:
            if self._running.is_exclusive or not (self.output.has_room or self._may_add_output()):
                return MUST_WAIT
            try:
                has_command = ready or self._commands.parse(is_trusted=self.login.is_trusted)
            except ProtocolError as error:
                self._fail(error)
                return STARTED
            if self._commands.has_used_turn:
                break
            if not has_command:
                if self._commands.waiting_bytes > LARGE_BODY_BYTES:
                    self.intake.expect(COMMAND_BYTES_MAX, is_known=False)
                return STARTED
            if len(ready) > 1 and (count := self._adds.start_batch(ready)):
                started += count
            else:
                request = ready.popleft()
                started += _SINGLE_WEIGHT
                if self._start(request) is MUST_WAIT:
                    ready.appendleft(request)
                    return MUST_WAIT
            if self.intake.expected_bytes:
                self.intake.expect(0)
        self.intake.yield_turn()
        return MUST_WAIT

    def _may_add_output(self) -> bool:
        if self.is_lost:
            return True
        return (
            self.output.is_paused
            and not self.is_congested
            and self.transport.get_write_buffer_size() < UNREAD_BYTES_MAX
        )

    def _start(self, request: list[bytes]) -> Start:
        session = self.session
        if session.subscriber is not None and not session.subscriber.take_reply_turn():
            return MUST_WAIT
        if self._adds.is_next_xadd(request) and len(request) >= -self._adds.command.arity:
            session.last_command = "xadd"
            return self._adds.start(request)
        try:
            command = find_command(self._table, request)
            if command.needs_login and not self.login.is_trusted:
                raise CommandError("NOAUTH Authentication required.")
            if session.subscriber is not None:
                pubsub.check_allowed(session, command)
        except CommandError as error:
            return self._refuse(request, error)
        if self._running.count and command is not self._running.command:
            return MUST_WAIT
        session.last_command = command.name
        if command.needs_login and not self.login.is_complete:
            self._running.run_alone(command, self._log_in_first(request))
        elif session.queued is not None and command.name not in transactions.NOT_QUEUED:
            reply = transactions.enqueue(session, command, request)
            self._writer.send(command.label, [reply], counts=False)  # EXEC counts it.
        elif command is self._adds.command:
            return self._adds.start(request)
        elif command.name in pubsub.PUBLISHING and not session.is_subscribed:
            return self._start_publish(command, request)
        elif command.is_local:
            self._run_locally(command, request)
        else:
            return self._start_call(command, request)
        return STARTED

    def _refuse(self, request: list[bytes], error: CommandError) -> Start:
        if request[0][:8].lower() in _HTTP_WORDS:
            self.abort("it has sent an HTTP request, perhaps for a web page that attacks this port")
        elif self._running.count:
            return MUST_WAIT
        else:
            self._writer.send("Unknown", [transactions.rejected(self.session, request, error)])
        return STARTED

    def _start_publish(self, command: Command, request: list[bytes]) -> Start:
        if self._running.count >= _PUBLISHES_IN_FLIGHT_MAX:
            return MUST_WAIT
        if (future := pubsub.start_publish(self.session, command, request)) is None:
            return self._start_call(command, request)
        self._running.add(command, future)
        return STARTED

    def _run_locally(self, command: Command, request: list[bytes]) -> None:
        assert command.handler is not None
        try:
            reply = command.handler(self.session, request[1:])
        except Exception as failure:
            reply = as_reply(failure)
        self._writer.send(command.label, [reply])

    def _start_call(self, command: Command, request: list[bytes]) -> Start:
        """Runs the command's handler in a task."""
        running = self._running
        ready = self._commands.ready
        has_neighbour = running.count or (ready and ready[0][0] == request[0])
        ids = ids_of(command, request) if has_neighbour else None
        if running.count and not running.may_overlap(ids):
            return MUST_WAIT
        if self.is_congested and not self.is_lost and command.name in transactions.READS:
            return MUST_WAIT
        if self.is_lost and command.is_blocking:
            return STARTED  # Nobody would receive the entries.
        running.run(command, request, ids)
        return STARTED

    async def _log_in_first(self, request: list[bytes]) -> Reply:
        """Logs in by certificate or anonymously, and then lets the command start again."""
        try:
            await self.log_in(None)
        except RequestRefused as refused:
            return as_reply(refused)
        if not self.intake.is_discarding:
            self._commands.ready.appendleft(request)
        return NO_REPLY

    def _fail(self, error: ProtocolError) -> None:
        """Closes the connection after the earlier replies and the error."""
        self.log_closing(str(error))
        self.intake.discard()
        reply = CommandError(f"ERR Protocol error: {error}")
        if self._running.count:
            self._running.add_last_reply(reply)
        else:
            self._writer.send("Unknown", [reply])
