"""Plays light clients, the bystanders, and the heavy clients beside them, over any protocol.

The fault tests and the whole-broker simulation each supply their own links.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any, NamedTuple, Protocol

from jepsen.checkers.bystanders import BESIDE_RESTART, BYSTANDER, OTHER

_RECONNECT_S = 0.01
_AFTER_ERROR_S = 0.2


class Received(NamedTuple):
    body: bytes
    handle: Any  # for the acknowledgement


class BystanderLink(Protocol):
    """Uses one queue through one node. Each call returns when the node has confirmed it."""

    async def connect(self) -> None: ...

    async def declare(self, name: str, *, is_temporary: bool) -> None:
        """Creates a queue, or its closest equivalent. Some protocols have no temporary ones."""

    async def delete(self, name: str) -> None:
        """Undoes the latest declaration, as far as the protocol can."""

    async def publish(self, bodies: Sequence[bytes]) -> None: ...

    async def subscribe(self) -> None: ...

    async def receive(self) -> list[Received]:
        """Waits for messages, but may return none."""

    async def acknowledge(self, handles: Sequence[Any]) -> None: ...

    async def close(self) -> None: ...

    def is_closure(self, error: Exception) -> bool:
        """Returns whether the error says only that the node has closed or refused the link."""


# Takes the node, the queue, and a client name that stays the same when the client reconnects.
NewLink = Callable[[int, str, str], BystanderLink]
# Waits until the next request is due, and returns whether there shall be one.
Pause = Callable[[], Awaitable[bool]]


class BystanderSurroundings(Protocol):
    @property
    def node_ids(self) -> Sequence[int]: ...

    def run_of(self, node_id: int) -> object:
        """Identifies the process of a node. Returns None while the node stops or starts."""

    def new_process(self) -> int: ...

    def write(self, process: int, kind: str, function: str, value: Any, error: str = "") -> None:
        """Records an event, as `Recorder.write` does."""


class RequestFailed(Exception):
    """The history has the error."""


class MovingClient:
    """Holds one link, and takes the next node whenever its own one stops."""

    def __init__(self, queue: QueueUsers, role: str, new_link: NewLink) -> None:
        self._queue = queue
        self._around = queue.around
        self._role = role
        self._new_link = new_link
        self._name = f"{queue.name}-{self._around.new_process()}"
        self._position = queue.random.randrange(len(self._around.node_ids))
        self.node_id = 0
        self._run: object = None
        self.link: BystanderLink | None = None

    async def request[T](
        self, name: str, call: Callable[[BystanderLink], Awaitable[T]], **details: object
    ) -> T:
        """Repeats the call through other nodes, and records all attempts as one operation."""
        process = self._around.new_process()
        self._write(process, "invoke", name, details)
        link, runs = self.link, self._runs()
        try:
            while True:
                with suppress(ConnectionAbortedError):
                    result = await self.attempt(call)
                    break
        except Exception as error:
            self._write(process, "info", name, details, self._describe(error))
            await asyncio.sleep(_AFTER_ERROR_S)
            raise RequestFailed from error
        if self.link is link and self._has_another_restarted(runs):
            details[BESIDE_RESTART] = True
        self._write(process, "ok", name, details)
        return result

    def _runs(self) -> dict[int, object]:
        return {node_id: self._around.run_of(node_id) for node_id in self._around.node_ids}

    def _has_another_restarted(self, before: dict[int, object]) -> bool:
        """Returns whether a node has been stopping or starting, but not this client's own."""
        runs = self._runs().items()
        restarted = [node_id for node_id, run in runs if run is None or run != before[node_id]]
        return bool(restarted) and self.node_id not in restarted

    async def follow_up(self, name: str, call: Callable[[BystanderLink], Awaitable[None]]) -> None:
        """Makes a request that is pointless once the current link has closed."""
        current = self.link

        async def if_still_open(link: BystanderLink) -> None:
            if link is current:
                await call(link)

        await self.request(name, if_still_open)

    async def receive(self) -> list[Received]:
        """Returns nothing if the link has closed."""
        try:
            received = await self.attempt(lambda link: link.receive())
        except ConnectionAbortedError:
            return []
        except Exception as error:
            self._write_instant("info", {}, self._describe(error))
            await asyncio.sleep(_AFTER_ERROR_S)
            return []
        if received:
            self._write_instant("ok", {"values": [int(one.body) for one in received]})
        return received

    async def attempt[T](self, call: Callable[[BystanderLink], Awaitable[T]]) -> T:
        """Raises ConnectionAbortedError if the link has closed because its node stops."""
        is_new = self.link is None
        link = self.link = self.link or self._next_link()
        try:
            if is_new:
                await link.connect()
            return await call(link)
        except Exception as error:
            is_stopping = self._run is None or self._run != self._around.run_of(self.node_id)
            await self.close()
            if not (is_stopping and link.is_closure(error)):
                raise RuntimeError(repr(error)) from error
            await asyncio.sleep(_RECONNECT_S)
            raise ConnectionAbortedError from error

    async def close(self) -> None:
        link, self.link = self.link, None
        if link is not None:
            await link.close()

    def _next_link(self) -> BystanderLink:
        node_ids = self._around.node_ids
        self._position += 1
        self.node_id = node_ids[self._position % len(node_ids)]
        self._run = self._around.run_of(self.node_id)
        return self._new_link(self.node_id, self._queue.name, self._name)

    def _describe(self, error: Exception) -> str:
        return f"{error} on node {self.node_id}"

    def _write_instant(self, kind: str, details: dict[str, object], error: str = "") -> None:
        process = self._around.new_process()
        self._write(process, "invoke", "receive", {})
        self._write(process, kind, "receive", details, error)

    def _write(
        self, process: int, kind: str, name: str, details: dict[str, object], error: str = ""
    ) -> None:
        value = {"queue": self._queue.name, **details}
        self._around.write(process, kind, f"{self._role}-{name}", value, error)


class QueueUsers:
    """Plays the clients of one queue, each with a link of its own.

    `consume` runs until it is cancelled. The other activities end when their `pause` says so.
    """

    def __init__(
        self,
        name: str,
        new_link: NewLink,
        around: BystanderSurroundings,
        random: Random,
        values: count[int],
        *,
        job_s: float = 0.0,
    ) -> None:
        """With `job_s`, the consumer is no bystander: it spends this long on each message."""
        self.name = name
        self.around = around
        self.random = random
        self.job_s = job_s
        self._new_link = new_link
        self._values = values
        self._clients: list[MovingClient] = []
        self.consumer = self._new_client(OTHER if job_s else BYSTANDER)

    async def create(self) -> None:
        await self.consumer.attempt(lambda link: link.declare(self.name, is_temporary=False))
        await self.consumer.close()

    async def close(self) -> None:
        for client in self._clients:
            await client.close()

    async def consume(self) -> None:
        consumer = self.consumer
        while True:
            with suppress(RequestFailed):
                await consumer.request("subscribe", lambda link: link.subscribe())
                subscribed = consumer.link
                while consumer.link is subscribed:
                    if received := await consumer.receive():
                        await self._work_on(received)

    async def _work_on(self, received: list[Received]) -> None:
        await asyncio.sleep(self.job_s * len(received))
        handles = [one.handle for one in received]
        await self.consumer.follow_up("acknowledge", lambda link: link.acknowledge(handles))

    async def publish(self, pause: Pause) -> None:
        await self._publish(self._new_client(BYSTANDER), 1, pause)

    async def publish_in_bulk(
        self, batch_size: int, pause: Pause, new_link: NewLink | None = None
    ) -> None:
        """`new_link` may connect as another user."""
        await self._publish(self._new_client(OTHER, new_link), batch_size, pause)

    async def _publish(self, client: MovingClient, batch_size: int, pause: Pause) -> None:
        while await pause():
            with suppress(RequestFailed):
                await self._send(client, [next(self._values) for _ in range(batch_size)])

    async def _send(self, client: MovingClient, values: list[int]) -> None:
        bodies = [b"%d" % value for value in values]
        await client.request("publish", lambda link: link.publish(bodies), values=values)

    async def declare(self, pause: Pause) -> None:
        client = self._new_client(BYSTANDER)
        while await pause():
            with suppress(RequestFailed):
                await self._declare_and_delete(client)

    async def _declare_and_delete(self, client: MovingClient) -> None:
        async def declare(link: BystanderLink) -> str:
            name = f"{self.name}-reply-{next(self._values)}"  # An earlier attempt may have worked.
            await link.declare(name, is_temporary=self.random.random() < 0.5)
            return name

        name = await client.request("declare", declare)
        await client.follow_up("delete", lambda link: link.delete(name))

    def _new_client(self, role: str, new_link: NewLink | None = None) -> MovingClient:
        self._clients.append(MovingClient(self, role, new_link or self._new_link))
        return self._clients[-1]
