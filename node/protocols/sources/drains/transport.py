"""The TCP connections and HTTP requests by which drains reach the brokers that they empty."""

from __future__ import annotations

import asyncio
import json
import ssl
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, ClassVar, NamedTuple, Self

import aiohttp

from node.api.auth.providers.http_client import HEADER_BYTES_MAX
from node.api.mirrors.queue_sink import UnstorableMessage
from node.api.mirrors.sources import SourceError
from node.base.background.timing import wait_at_most
from node.protocols.sources.drains.model import SourceBroker

HEARTBEAT_S = 5
ANSWER_S = 30.0
_CONNECT_TIMEOUT_S = 10.0
_LOGOUT_TIMEOUT_S = 2.0
_SILENCE_S_MAX = 45.0
_READ_BYTES = 256 << 10
_AHEAD_BYTES_MAX = 16 << 20
_RESPONSE_BYTES_MAX = 256 << 20
_QUICK_JSON_BYTES = 256 << 10


class SourceConnection[F](ABC):
    """Speaks a protocol whose frames have the type F. Its methods raise SourceError.

    `opened` connects, logs in and starts the heartbeats, and logs out at its exit. A subclass
    supplies the login, the logout and the parser.

    It reads only when it is asked to, so that large messages wait at the source. `read_ahead` may
    parse frames early, which `receive` then returns first.
    """

    HEARTBEAT: ClassVar[bytes]

    def __init__(
        self, broker: SourceBroker, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.broker = broker
        self._reader = reader
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None  # the next heartbeat; None before the login
        self._buffer = bytearray()  # received and not yet parsed
        self._silent_s = 0.0  # the time spent waiting since the last data
        self._ahead: deque[F | UnstorableMessage] = deque()  # parsed by `read_ahead`
        self._ahead_bytes = 0  # read since `_ahead` was last empty

    @classmethod
    @asynccontextmanager
    async def opened(cls, broker: SourceBroker) -> AsyncIterator[Self]:
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                reader, writer = await asyncio.open_connection(
                    broker.host, broker.port, ssl=broker.tls, limit=_READ_BYTES
                )
        except (OSError, UnicodeError) as error:
            raise SourceError(f"cannot connect to the source: {_reason(error)}") from None
        connection = cls(broker, reader, writer)
        try:
            await connection._log_in()
            connection._timer = connection._loop.call_later(HEARTBEAT_S, connection._send_heartbeat)
            yield connection
        finally:
            await connection._close()

    @abstractmethod
    async def _log_in(self) -> None: ...

    @abstractmethod
    async def _log_out(self) -> None:
        """Returns when the source has processed all acknowledgements."""

    def _feed(self, data: bytes) -> None:
        self._buffer.extend(data)

    @abstractmethod
    def _parse(self) -> F | None:
        """Returns None if the next frame is incomplete. It raises the source's errors."""

    def send(self, data: bytes) -> None:
        self.check_open()
        self._writer.write(data)

    def check_open(self) -> None:
        if self._writer.is_closing():
            raise SourceError("the connection to the source was lost")

    async def read_ahead(self) -> None:
        """Buffers the frames that have arrived, to notice an error behind the unread messages.

        Raises SourceError if the source has ended the consumer, as it does when acknowledgements
        take too long.
        """
        self.check_open()
        if not self._ahead:
            self._ahead_bytes = 0
        while self._ahead_bytes < _AHEAD_BYTES_MAX:
            try:
                frame = await self._read_frame(0)
            except UnstorableMessage as error:  # The messages before it are still moved.
                self._ahead.append(error)
                self._ahead_bytes = _AHEAD_BYTES_MAX  # Later calls must not read past it.
                return
            if frame is None:
                return
            self._ahead.append(frame)

    async def receive(self, wait_s: float) -> F | None:
        """Returns the next frame, or None if none is complete within `wait_s`."""
        if not self._ahead:
            return await self._read_frame(wait_s)
        frame = self._ahead.popleft()
        if isinstance(frame, UnstorableMessage):
            raise frame
        return frame

    async def _read_frame(self, wait_s: float) -> F | None:
        until = self._loop.time() + wait_s
        while (frame := self._parse()) is None:
            began = self._loop.time()
            try:
                async with asyncio.timeout_at(until) as limit:
                    data = await self._reader.read(_READ_BYTES)
            except OSError as error:  # This includes TimeoutError.
                if not limit.expired():
                    text = f"the connection to the source was lost: {_reason(error)}"
                    raise SourceError(text) from None
                self._silent_s += self._loop.time() - began
                if self._silent_s > _SILENCE_S_MAX:
                    raise SourceError("the source has stopped answering") from None
                return None
            if not data:
                raise SourceError("the source has closed the connection")
            self._silent_s = 0.0
            self._ahead_bytes += len(data)
            self._feed(data)
        return frame

    async def answer(self) -> F:
        """Returns the next frame, when the source owes one."""
        if (frame := await self.receive(ANSWER_S)) is None:
            raise SourceError("the source does not answer; check its health, port and use of TLS")
        return frame

    def _send_heartbeat(self) -> None:
        if not self._writer.is_closing():
            self._writer.write(self.HEARTBEAT)
            self._timer = self._loop.call_later(HEARTBEAT_S, self._send_heartbeat)

    async def _close(self) -> None:
        try:
            if self._timer is not None:  # The login has succeeded.
                self._timer.cancel()
                with suppress(SourceError, UnstorableMessage):
                    await wait_at_most(_LOGOUT_TIMEOUT_S, self._log_out())
        finally:
            self._writer.transport.abort()


class HttpAnswer(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes

    async def json(self) -> Any:
        """Returns None if the body is not JSON."""
        with suppress(ValueError, RecursionError):
            if len(self.body) <= _QUICK_JSON_BYTES:
                return json.loads(self.body)
            return await asyncio.to_thread(json.loads, self.body)
        return None


def http_session(tls: ssl.SSLContext | None) -> aiohttp.ClientSession:
    """The session takes no proxy and no login from the environment."""
    timeout = aiohttp.ClientTimeout(total=ANSWER_S, connect=_CONNECT_TIMEOUT_S)
    connector = aiohttp.TCPConnector(ssl=tls or True)
    return aiohttp.ClientSession(
        connector=connector, timeout=timeout, trust_env=False, max_field_size=HEADER_BYTES_MAX
    )


async def http_request(
    session: aiohttp.ClientSession, url: str, headers: Mapping[str, str], data: bytes | None = None
) -> HttpAnswer:
    """Follows no redirect, which would take the login elsewhere. Raises SourceError."""
    method = "GET" if data is None else "POST"
    body = bytearray()
    try:
        async with session.request(
            method, url, headers=headers, data=data, allow_redirects=False
        ) as response:
            async for piece in response.content.iter_any():
                body += piece
                if len(body) > _RESPONSE_BYTES_MAX:
                    raise SourceError(f"the response has more than {_RESPONSE_BYTES_MAX} bytes")
            return HttpAnswer(response.status, response.headers, bytes(body))
    except (aiohttp.ClientError, OSError, ValueError) as error:
        raise SourceError(f"{url.partition('?')[0]} does not answer: {_reason(error)}") from None


def _reason(error: Exception) -> str:
    return str(error) or ("timeout" if isinstance(error, TimeoutError) else type(error).__name__)
