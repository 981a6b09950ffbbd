"""Holds what the commands of one connection share, finds their streams and runs them.

A database is a namespace. A key names a topic, and `KEY#N` names its partition N. A session has
room while it holds one of the node's few reservations of memory for a large record or reply.
"""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Protocol

from node.api.auth.credentials import Credentials
from node.api.channels import ChannelRights
from node.api.context import RequestContext
from node.api.redis_streams.entries import EntryWriter
from node.base.rpc.errors import RequestRefused, ignoring, refused_of
from node.base.work.steps import mapped
from node.protocols.connection.intake import Intake
from node.protocols.connection.login import Login
from node.protocols.connection.server import ProtocolServer
from node.protocols.redis.command import Command
from node.protocols.redis.handlers import CommandError, EncodedParts, Reply
from node.protocols.redis.names import KEY_BYTES_MAX, name_of, namespace_of_database
from node.protocols.redis.replies import CONTAINERS, encoding, quoted
from node.protocols.redis.subscriber import Backlogs, ChannelSubscriber, SubscribedClient

DATABASES = 16
LARGE_INPUT_BYTES = 2 << 20  # An XADD or EXEC above this reserves the memory for its records.
_PARTITION_KEY = re.compile(rb"(.{0,%d})#(0|[1-9][0-9]{0,3})" % KEY_BYTES_MAX, re.DOTALL)


class Client(SubscribedClient, Protocol):
    """Describes a connection to its commands."""

    server: ProtocolServer
    login: Login
    intake: Intake
    peer: tuple[str, int]
    since_ms: int

    @property
    def is_congested(self) -> bool: ...

    @property
    def account(self) -> str: ...

    async def log_in(self, credentials: Credentials | None) -> None:
        """Replaces the identity, or raises RequestRefused and keeps it."""

    def log_out(self) -> None: ...

    def end_abandoned_wait(self) -> None: ...


@dataclass(slots=True)
class QueuedCommands:
    """Holds the commands since MULTI."""

    requests: list[tuple[Command, list[bytes]]] = field(default_factory=list)
    size: int = 0
    has_error: bool = False


class SharedBySessions:
    """Holds what all connections of a server have in common."""

    def __init__(self, table: Mapping[bytes, Command], since_ms: int) -> None:
        self.table = table
        self.since_ms = since_ms
        self.sessions: dict[ClientSession, None] = {}  # those whose sockets are open
        self.backlogs = Backlogs()
        self.client_ids = itertools.count(1)


class ClientSession:
    """Implements `handlers.Session`, and adds what the connection and key commands need."""

    def __init__(self, client: Client, shared: SharedBySessions) -> None:
        self.client = client
        self.shared = shared
        self.client_id = next(shared.client_ids)
        self.node = client.server.node
        self.api = self.node.api
        self.keys = self.api.admin.stream_keys
        self.writers: dict[bytes, EntryWriter] = {}  # cached by XADD, by key
        self.may_block = True  # False during EXEC
        self.version = 2  # of RESP
        self.queued: QueuedCommands | None = None  # None outside MULTI
        self.library = {b"lib-name": "", b"lib-ver": ""}
        self.last_command = "NULL"
        self.is_blocked = False  # A command with BLOCK is running.
        self.is_waiting = False  # That command has found no entries, and waits for some.
        self.output_resumed = asyncio.Event()  # The connection sets it to wake `await_room`.
        self.is_bulk_client = False  # A command has needed `await_room`.
        self.has_room = False  # `_room` holds the reservation, from `await_room` to `release_room`.
        self.subscriber: ChannelSubscriber | None = None
        self.select(0)
        self._channel_rights = self.api.channels.rights(client.login.context, self.namespace)

    @property
    def channel_rights(self) -> ChannelRights:
        """The channels are in the namespace of database 0."""
        self._channel_rights.context = self.client.login.context
        return self._channel_rights

    @property
    def is_subscribed(self) -> bool:
        return self.subscriber is not None and self.subscriber.is_subscribed

    def open_subscriber(self) -> ChannelSubscriber:
        """Returns the Pub/Sub subscriber, which holds messages until the command has replied."""
        if self.subscriber is None:
            api = self.api
            backlogs = self.shared.backlogs
            self.subscriber = ChannelSubscriber(self.client, self, api.channels, api.work, backlogs)
            # A command may still be running after its socket has closed.
            self.subscriber.is_closed = self not in self.shared.sessions
        self.subscriber.is_holding = True
        return self.subscriber

    def new_context(self) -> RequestContext:
        context = self.client.login.new_context()
        context.namespace = self.namespace
        return context

    def namespace_of(self, database: int) -> str:
        return namespace_of_database(database, self.node.config.redis_databases)

    def select(self, database: int) -> None:
        self.database = database
        self.namespace = self.namespace_of(database)
        self.writers.clear()

    async def run(self, command: Command, request: Sequence[bytes]) -> Reply:
        """Returns the reply, which may be an error."""
        assert command.handler is not None
        try:
            if command.uses_keys:
                await self.prepare(command.keys_of(request))
            reply = command.handler(self, request[1:])
            if not command.is_local:
                reply = await reply
            if isinstance(reply, CONTAINERS) and type(reply) is not EncodedParts:
                return await self.api.work.run(encoding(reply, self.version))
            return reply
        except Exception as failure:
            return as_reply(failure)
        finally:
            if self.has_room and self.may_block:  # EXEC keeps the replies to its commands.
                await self.release_room()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        self.is_waiting = True
        self.client.end_abandoned_wait()
        try:
            yield
        finally:
            self.is_waiting = False

    async def release_room(self) -> None:
        self.has_room = False
        await self._room.aclose()

    async def await_room(self) -> None:
        """Waits for a reservation of memory for a large record or reply. It is not granted while
        the client is congested with unread output."""
        client = self.client
        self.is_bulk_client = True
        while not self.has_room:
            self._room = AsyncExitStack()
            reservation = client.server.budget.inflations.reserved(client.account)
            await self._room.enter_async_context(reservation)
            self.has_room = True
            await asyncio.sleep(0)  # The reply of the previous holder is not counted yet.
            if client.is_congested:
                await self.release_room()  # Other users may still have room.
                self.output_resumed.clear()
                await self.output_resumed.wait()

    # --- keys

    async def prepare(self, keys: Sequence[bytes]) -> None:
        """Learns of new partitions that the keys may name. Raises RequestRefused."""
        await self.keys.join()
        numbered = [key for key in keys if b"#" in key]
        if not numbered:
            return
        may_be_new = await self.api.work.run(mapped(self._may_be_new_partition, numbered))
        if any(may_be_new):
            await self.keys.catch_up(self.new_context())

    def topic_name(self, key: bytes) -> str:
        return f"{self.namespace}/{name_of(key)}"

    def stream(self, key: bytes) -> tuple[str, int]:
        """Returns the topic and the partition that a key names, whether or not they exist.

        The plain name of a topic with several partitions raises CommandError, unless the topic was
        created through Redis. Then it keeps naming the first partition.
        """
        name = self.topic_name(key)
        partitions = self._partitions(name)
        if partitions > 1 and not self.keys.is_stream(name):
            raise CommandError(
                f"WRONGTYPE the topic has {partitions} partitions, whose keys are"
                f" '{quoted(key)}#0' to '{quoted(key)}#{partitions - 1}'"
            )
        if partitions:
            return name, 0
        return self.partition_of(key) or (name, 0)

    def partition_of(self, key: bytes) -> tuple[str, int] | None:
        """Returns the existing partition that a key like `orders#1` names, or None."""
        if (match := _PARTITION_KEY.fullmatch(key)) is None:
            return None
        name = self.topic_name(match[1])
        partition = int(match[2])
        partitions = self._partitions(name)
        # In Redis, the streams `orders` and `orders#0` have nothing to do with each other.
        if partition >= partitions or (partitions == 1 and self.keys.is_stream(name)):
            return None
        return name, partition

    def possible_topics(self, key: bytes) -> list[str]:
        """Returns the topics that a key may name: `KEY#N` is a topic, or a partition of KEY."""
        match = _PARTITION_KEY.fullmatch(key)
        candidates = [key, match[1]] if match else [key]
        return [self.topic_name(candidate) for candidate in candidates]

    async def create_stream(self, key: bytes) -> None:
        name = self.topic_name(key)
        resolved_name, _ = self.stream(key)
        if resolved_name == name:  # Otherwise the key names a partition of an existing topic.
            self.refuse_future_partition(key)
            with ignoring("ALREADY_EXISTS"):
                await self.keys.create(name, key, self.new_context())

    def refuse_future_partition(self, key: bytes) -> None:
        """Refuses `KEY#N` as a new name if KEY is partitioned. It would hide a later partition."""
        match = _PARTITION_KEY.fullmatch(key)
        if match and (count := self._partitions(self.topic_name(match[1]))) > 1:
            raise CommandError(f"ERR the topic '{quoted(match[1])}' has only {count} partitions")

    def _partitions(self, name: str) -> int:
        return self.keys.partitions(name, self.client.login.context)

    def _may_be_new_partition(self, key: bytes) -> bool:
        if _PARTITION_KEY.fullmatch(key) is None or self._partitions(self.topic_name(key)):
            return False
        return self.partition_of(key) is None


def as_reply(failure: BaseException) -> CommandError | RequestRefused:
    """Returns the error without its traceback, which holds memory. Unexpected ones are logged."""
    error = failure if isinstance(failure, CommandError) else refused_of(failure)
    return error.with_traceback(None)
