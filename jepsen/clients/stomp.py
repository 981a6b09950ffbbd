"""Speaks STOMP 1.2 on one connection, and never repeats a frame."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import NamedTuple

from jepsen.access import ClientAccess
from jepsen.security import USER

PORT = 61613
TIMEOUT_S = 5.0


class StompIndeterminate(Exception):
    """The frames may have taken effect, or may still do so. The connection is unusable."""


class StompFrame(NamedTuple):
    """Header values are kept as on the wire, so an `ack` header can be sent back unchanged."""

    command: str
    headers: Mapping[str, str]
    body: str = ""

    def encode(self) -> bytes:
        lines = "".join(f"{name}:{value}\n" for name, value in self.headers.items())
        return f"{self.command}\n{lines}\n{self.body}\0".encode()


class StompLink:
    """Holds one connection. Its methods raise StompIndeterminate."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._receipts = count()
        self._messages: list[StompFrame] = []

    async def log_in(self, headers: Mapping[str, str]) -> None:
        self._writer.write(StompFrame("CONNECT", {"accept-version": "1.2", **headers}).encode())
        async with _bounded():
            while (await self._read()).command != "CONNECTED":
                pass

    async def call(self, frames: Iterable[StompFrame]) -> None:
        """Sends the frames at once. Only the last asks for a receipt, which covers them all."""
        *others, last = frames
        receipt = str(next(self._receipts))
        last = last._replace(headers={**last.headers, "receipt": receipt})
        self._writer.write(b"".join(frame.encode() for frame in (*others, last)))
        async with _bounded():
            while (await self._read()).headers.get("receipt-id") != receipt:
                pass

    async def messages(self, within_s: float) -> list[StompFrame]:
        """Returns the messages that have arrived by then."""
        async with _bounded():
            with suppress(TimeoutError):
                async with asyncio.timeout(within_s):
                    while True:
                        await self._read()
        messages, self._messages = self._messages, []
        return messages

    async def _read(self) -> StompFrame:
        """No body of the workload contains a NUL, so `content-length` can be ignored."""
        text = (await self._reader.readuntil(b"\0"))[:-1].decode(errors="replace")
        head, _, body = text.lstrip("\r\n").partition("\n\n")
        command, *lines = head.split("\n")
        frame = StompFrame(command, dict(line.partition(":")[::2] for line in lines[::-1]), body)
        if command == "ERROR":
            raise StompIndeterminate(f"ERROR: {frame.headers.get('message', body)}")
        if command == "MESSAGE":
            self._messages.append(frame)
        return frame


@asynccontextmanager
async def stomp_link(host: str, access: ClientAccess, client_id: str) -> AsyncIterator[StompLink]:
    """Connects and logs in. At the end, the socket is closed without a DISCONNECT."""
    async with _bounded():
        reader, writer = await asyncio.open_connection(host, PORT, ssl=access.http_context)
    try:
        link = StompLink(reader, writer)
        login = {} if access.token is None else {"login": USER, "passcode": access.token}
        await link.log_in(
            {"host": host, **login, **({"client-id": client_id} if client_id else {})}
        )
        yield link
    finally:
        writer.transport.abort()


@asynccontextmanager
async def _bounded() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    except (OSError, EOFError) as error:  # A TimeoutError is an OSError.
        raise StompIndeterminate(f"{type(error).__name__}: {error}") from error
