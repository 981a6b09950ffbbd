"""Defines the messages between a supervisor and a worker, and carries them over a socket pair.

The sockets have no name, and only these two processes hold them, so the messages can be pickled.
"""

from __future__ import annotations

import asyncio
import pickle
import socket
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from prometheus_client.core import Metric

from node.base.config import NodeConfig
from node.base.startup import StartupError
from node.protocols.http.monitoring import Page, Scraper

_LENGTH = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class Assignment:
    """The first message to a worker. The descriptors are inherited from the supervisor."""

    config: NodeConfig
    is_retiring: bool
    lock_descriptor: int
    space_descriptor: int  # See claimed_space.py.
    peers_descriptor: int  # Connections to the peer port arrive on this socket.
    tls_identity: bytes = field(repr=False)  # See TlsTerminator.temporary_identity.


@dataclass(frozen=True, slots=True)
class NodeReadiness:
    is_ready: bool


@dataclass(frozen=True, slots=True)
class MetricsRequest:
    pass


@dataclass(frozen=True, slots=True)
class ScraperRequest:
    """Asks whether a caller may read `/metrics`. Only workers know the users and their rights."""

    number: int
    scraper: Scraper


@dataclass(frozen=True, slots=True)
class ScraperVerdict:
    number: int  # of the ScraperRequest
    refusal: Page | None


@dataclass(frozen=True, slots=True)
class Roster:
    """Holds what the catalog says about a node's workers. Only worker 0 reports it."""

    cluster_id: str
    members: frozenset[int]  # by worker number
    removed: Mapping[int, frozenset[str]]  # the removed incarnations of each worker number


@dataclass(frozen=True, slots=True)
class Status:
    """A worker's heartbeat, sent at least once a second to show that its event loop runs."""

    accepts_peers: bool = False
    is_ready: bool = False
    roster: Roster | None = None
    awaited: str = ""  # See Health.


@dataclass(frozen=True, slots=True)
class MetricsReport:
    families: Sequence[Metric]


@dataclass(frozen=True, slots=True)
class Failure:
    """The last message of a worker that cannot start or continue."""

    error: StartupError


# A scraper gets this if no worker can check its login.
CANNOT_CHECK_SCRAPER: Page = 503, b"no worker of this node can check a login now\n"

_ToWorker = Assignment | NodeReadiness | MetricsRequest | ScraperRequest
Message = _ToWorker | Status | MetricsReport | ScraperVerdict | Failure


class Channel:
    """One end of the connection. Messages to a process that has ended are dropped."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, end: socket.socket) -> Channel:
        return cls(*await asyncio.open_unix_connection(sock=end))

    def send(self, message: Message) -> None:
        if not self._writer.is_closing():
            data = pickle.dumps(message)
            self._writer.write(_LENGTH.pack(len(data)) + data)

    async def receive(self) -> Message | None:
        """Returns None once the other process has closed its end."""
        try:
            (length,) = _LENGTH.unpack(await self._reader.readexactly(_LENGTH.size))
            message: Message = pickle.loads(await self._reader.readexactly(length))
        except asyncio.IncompleteReadError, ConnectionError:
            return None
        return message

    def close(self) -> None:
        self._writer.close()
