"""Presents pika's asyncio adapter as connections whose methods can be awaited."""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from random import Random
from typing import Any

import pika
from pika.adapters.asyncio_connection import AsyncioConnection
from pika.exceptions import AMQPError, ChannelClosedByBroker

PORT = 5672
TIMEOUT_S = 5.0
_AVOIDED_S = 3.0
_PERSISTENT = pika.BasicProperties(delivery_mode=2)

logging.getLogger("pika").setLevel(logging.CRITICAL)  # The history records every failure.


class AmqpIndeterminate(Exception):
    """The connection is lost or silent. What it sent last may or may not take effect."""


class AmqpRejected(Exception):
    """The node blamed the client, by closing its channel or returning its message."""


@dataclass(frozen=True)
class AmqpDelivery:
    tag: int
    body: bytes
    is_redelivered: bool


class AmqpLink:
    """Holds a connection with one channel. Use it from one task, and not after an exception."""

    channel: Any

    def __init__(self, parameters: pika.ConnectionParameters) -> None:
        self._replies: asyncio.Queue[Any] = asyncio.Queue()
        self._deliveries: asyncio.Queue[Any] = asyncio.Queue()
        self._failure: Exception | None = None
        self._published = 0
        self._connection = AsyncioConnection(
            parameters,
            on_open_callback=self._replies.put_nowait,
            on_open_error_callback=self._on_close,
            on_close_callback=self._on_close,
            custom_ioloop=asyncio.get_running_loop(),
        )

    async def open(self) -> None:
        await self._reply()
        self._check()
        self.channel = self._connection.channel(on_open_callback=self._replies.put_nowait)
        self.channel.add_on_close_callback(self._on_close)
        self.channel.add_on_return_callback(self._on_return)
        self.channel.add_on_cancel_callback(self._on_cancel)
        empty = [pika.spec.Basic.GetEmpty]
        self.channel.add_callback(self._replies.put_nowait, empty, one_shot=False)
        await self._reply()

    def close(self) -> None:
        """Starts the closing handshake without waiting for it."""
        if not (self._connection.is_closing or self._connection.is_closed):
            self._connection.close()

    def send(self, method: str, *arguments: object, **named: object) -> None:
        """Calls a method of pika's channel that has no reply."""
        self._check()
        try:
            getattr(self.channel, method)(*arguments, **named)
        except AMQPError as error:
            raise AmqpIndeterminate(repr(error)) from error

    async def call(self, method: str, *arguments: object, **named: object) -> Any:
        """Calls a method of pika's channel, and returns the reply."""
        self.send(method, *arguments, **named, callback=self._replies.put_nowait)
        return (await self._reply()).method

    async def enable_confirms(self) -> None:
        await self.call("confirm_delivery", self._replies.put_nowait)

    def publish(self, exchange: str, key: str, body: bytes) -> int:
        """Sends a persistent, mandatory message and returns the tag of its confirmation."""
        self.send("basic_publish", exchange, key, body, _PERSISTENT, mandatory=True)
        self._published += 1
        return self._published

    async def confirmations(self, tags: Iterable[int]) -> AsyncIterator[int]:
        """Waits for an answer to each of the messages, and yields those that were confirmed."""
        waiting = set(tags)
        while waiting:
            answer = (await self._reply()).method
            last = answer.delivery_tag
            answered = {tag for tag in waiting if tag == last or (answer.multiple and tag < last)}
            waiting -= answered
            for tag in sorted(answered) if isinstance(answer, pika.spec.Basic.Ack) else ():
                yield tag

    async def commit(self) -> None:
        try:
            await self.call("tx_commit")
        except AmqpRejected as error:
            # A closed channel is the only way to report that a commit was not completed.
            if isinstance(error.__cause__, ChannelClosedByBroker):
                raise AmqpIndeterminate(str(error)) from error
            raise

    async def consume(self, queue: str, prefetch: int) -> None:
        await self.call("basic_qos", prefetch_count=prefetch)
        await self.call("basic_consume", queue, _forward_to(self._deliveries))

    async def get(self, queue: str) -> list[AmqpDelivery]:
        """Returns one message, or nothing if the queue is empty."""
        self.send("basic_get", queue, _forward_to(self._replies))
        reply = await self._reply()
        return [reply] if isinstance(reply, AmqpDelivery) else []

    async def deliveries(self, wait_s: float) -> list[AmqpDelivery]:
        """Returns what the consumer has received, or nothing if `wait_s` pass first."""
        try:
            async with asyncio.timeout(wait_s):
                received = [await self._deliveries.get()]
        except TimeoutError:
            return []
        received += [self._deliveries.get_nowait() for _ in range(self._deliveries.qsize())]
        if deliveries := [item for item in received if isinstance(item, AmqpDelivery)]:
            return deliveries
        raise received[0]

    def _check(self) -> None:
        if self._failure is not None:
            raise self._failure

    async def _reply(self) -> Any:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply = await self._replies.get()
        except TimeoutError:
            raise AmqpIndeterminate(f"no reply within {TIMEOUT_S:g} s") from None
        if isinstance(reply, Exception):
            raise reply
        return reply

    def _on_close(self, _source: object, reason: BaseException) -> None:
        is_blamed = isinstance(reason, ChannelClosedByBroker)
        error = (AmqpRejected if is_blamed else AmqpIndeterminate)(repr(reason))
        error.__cause__ = reason
        self._fail(error)

    def _on_return(self, _channel: object, method: Any, _properties: object, body: bytes) -> None:
        self._fail(AmqpRejected(f"{body!r} was returned: {method.reply_text}"))

    def _on_cancel(self, _frame: object) -> None:
        self._fail(AmqpIndeterminate("the node cancelled the consumer"))

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or error
        self._replies.put_nowait(error)
        self._deliveries.put_nowait(error)


def _forward_to(events: asyncio.Queue[Any]) -> Callable[..., None]:
    def forward(_channel: object, method: Any, _properties: object, body: bytes) -> None:
        events.put_nowait(AmqpDelivery(method.delivery_tag, body, method.redelivered))

    return forward


class AmqpListeners:
    """Connects to a random node. Like a load balancer, it avoids a node for a while after a
    failure; otherwise all clients would soon be waiting for an isolated node."""

    def __init__(
        self,
        hosts: Iterable[str],
        random: Random,
        *,
        login: tuple[str, str] = ("guest", "guest"),
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._avoided_until = dict.fromkeys(hosts, 0.0)
        self._random = random
        self._credentials = pika.PlainCredentials(*login)
        self._tls = tls

    @asynccontextmanager
    async def link(self) -> AsyncIterator[AmqpLink]:
        """Raises AmqpIndeterminate or AmqpRejected."""
        now = time.monotonic()
        healthy = [host for host, until in self._avoided_until.items() if until <= now]
        host = self._random.choice(healthy or list(self._avoided_until))
        link = AmqpLink(
            pika.ConnectionParameters(
                host,
                PORT,
                credentials=self._credentials,
                ssl_options=pika.SSLOptions(self._tls, host) if self._tls else None,
            )
        )
        try:
            await link.open()
            yield link
        except AmqpIndeterminate:
            self._avoided_until[host] = time.monotonic() + _AVOIDED_S
            raise
        finally:
            link.close()
