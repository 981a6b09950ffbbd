"""Defines what each kind of source gives to the common drain loop.

A drain moves the messages of another broker's queue into a queue here. A *blocker* is a text for
operators that says why a queue or a message cannot be moved.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple
from urllib.parse import unquote, urlsplit

from node.api.broker import BrokerApi
from node.api.mirrors.queue_sink import SourceHistory
from node.api.mirrors.sources import Backlog, MirrorRun, SourceError, problem_of
from node.base.rpc.errors import RequestRefused, bad_request
from quorumq.v1.mirrors_pb2 import MirrorPlanItem
from quorumq.v1.queues_pb2 import QueueConfig
from quorumq.v1.records_pb2 import Record

FAILURES = (SourceError, RequestRefused)  # A later attempt may succeed after these.


class SourceQueue(NamedTuple):
    """Describes a queue at the source. One with a `blocker` is left alone."""

    name: str
    messages: int = 0  # 0 if the source's listing has no counts
    detail: str = ""  # shown in a dry run
    blocker: str = ""
    size: int = 0  # the bytes of the messages, or 0 if unknown
    config: QueueConfig | None = None  # the source's settings that a drain must allow for

    def plan_item(self) -> MirrorPlanItem:
        """Describes the queue for a dry run."""
        return MirrorPlanItem(
            kind="queue", name=self.name, detail=self.detail, obstacle=self.blocker
        )


@dataclass(slots=True)
class TakenMessage:
    """A message that is received but not acknowledged. With a `blocker`, its record is empty.

    The record has a dedup id only if the source never gives that id to another message.
    """

    receipt: object
    record: Record = field(default_factory=Record)
    sent_at_ms: int = 0
    blocker: str = ""
    history: SourceHistory = field(default_factory=SourceHistory)


class QueueReader(ABC):
    """Consumes one queue. Its methods raise SourceError and UnstorableMessage."""

    batch_bytes_max = 1 << 20
    waiting = 0  # the messages that are known to follow those that were taken

    @abstractmethod
    async def take(self, wait_s: float) -> TakenMessage | None:
        """Returns the next message, or None if there is none within this time."""

    @abstractmethod
    async def keep(self) -> None:
        """Keeps the taken messages while they wait. Fails if the source has taken them back."""

    @abstractmethod
    async def acknowledge(self, messages: Sequence[TakenMessage]) -> None:
        """Removes the oldest messages that were taken. It may be repeated if it was cancelled."""

    @abstractmethod
    async def is_empty(self) -> bool:
        """Asks the source. All taken messages must have been acknowledged."""


class SourceBroker(ABC):
    """The source of one run of a mirror. Its methods raise SourceError and RequestRefused."""

    PORTS: ClassVar[tuple[int, int]]  # the defaults without and with TLS
    OPTIONS: ClassVar[tuple[str, ...]]

    def __init__(self, api: BrokerApi, run: MirrorRun) -> None:
        self.api = api
        self.run = run
        self.tls = run.ssl_context()
        address = urlsplit(run.config.source)
        plain_port, tls_port = self.PORTS
        try:
            self.port = address.port or (plain_port if self.tls is None else tls_port)
        except ValueError:
            self.port = 0
        if not (address.hostname and self.port) or "," in address.netloc or address.query:
            raise bad_request("config.source", f"must have the form {address.scheme}://HOST:PORT")
        self.host = address.hostname
        self.path = unquote(address.path[1:])
        for name in run.config.options.keys() - self.OPTIONS:
            known = ", ".join(self.OPTIONS)
            raise bad_request("config.options", f"has {name[:100]!r}; this source knows {known}")

    def option(self, name: str, *choices: str) -> str:
        """Returns an option of the mirror. The first of the `choices`, if any, is the default."""
        value = self.run.config.options.get(name, choices[0] if choices else "")
        if choices and value not in choices:
            raise bad_request("config.options", f"{name} must be {' or '.join(choices)}")
        return value

    def url(self, port: int) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'https' if self.tls else 'http'}://{host}:{port}"

    def problem_of(self, error: Exception) -> str:
        """Returns the text of an error without the secrets, which a source may quote."""
        text = problem_of(error)
        for secret in filter(None, (self.run.secrets.password, self.run.secrets.token)):
            text = text.replace(secret, "***")
        return text[:1_000]

    @abstractmethod
    async def log_in(self) -> None:
        """Checks the login, and that the source is not this cluster."""

    @abstractmethod
    async def queues(self) -> list[SourceQueue]:
        """Returns the selected queues. Its success must prove that the source still answers."""

    @abstractmethod
    def plan(self) -> AsyncGenerator[MirrorPlanItem]:
        """Yields what a dry run shows."""

    async def backlog(self, queue: SourceQueue) -> Backlog:
        """Returns the queue's length and settings. It is called before each batch."""
        return Backlog(queue.name, queue.messages, queue.size, queue.config or QueueConfig())

    async def copy_topology(self, _queues: Sequence[SourceQueue]) -> list[str]:
        """Copies exchanges and the like after each listing. Returns notices for the operator."""
        return []

    @abstractmethod
    async def create(self, name: str) -> str:
        """Creates a queue here unless it exists, and returns the name that it has here."""

    @abstractmethod
    def reader(self, queue: SourceQueue, window: int) -> AbstractAsyncContextManager[QueueReader]:
        """The reader holds at most `window` messages, which return to the source at its exit."""
