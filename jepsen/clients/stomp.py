"""Speaks STOMP 1.2 on one connection, and never repeats a frame."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import NamedTuple

from jepsen.access import ClientAccess
from jepsen.clients.destinations import InboxMessage, LinkFailed, LinkOptions, bounded
from jepsen.security import USER

PORT = 61613


class StompFrame(NamedTuple):
    """Header values are kept as on the wire, so an `ack` header can be sent back unchanged."""

    command: str
    headers: Mapping[str, str]
    body: str = ""

    def encode(self) -> bytes:
        lines = "".join(f"{name}:{value}\n" for name, value in self.headers.items())
        return f"{self.command}\n{lines}\n{self.body}\0".encode()


class StompLink:
    """A `DestinationLink` that can mix transactions with plain frames."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, options: LinkOptions
    ) -> None:
        self._reader, self._writer = reader, writer
        self._options = options
        self._receipts = count()
        self._messages: list[InboxMessage] = []

    async def log_in(self, headers: Mapping[str, str]) -> None:
        self._writer.write(StompFrame("CONNECT", {"accept-version": "1.2", **headers}).encode())
        async with bounded():
            while (await self._read()).command != "CONNECTED":
                pass

    async def subscribe(self, address: str) -> None:
        headers = {"id": "0", "destination": address, "ack": "client-individual"}
        headers["activemq.prefetchSize"] = str(self._options.prefetch)
        if self._options.client_id:
            headers["activemq.subscriptionName"] = self._options.client_id
        await self._call([StompFrame("SUBSCRIBE", headers)])

    async def write(
        self, sends: Sequence[tuple[str, int]], acks: Sequence[InboxMessage], ending: str | None
    ) -> None:
        frames = [
            StompFrame("SEND", {"destination": address, "persistent": "true"}, str(value))
            for address, value in sends
        ]
        frames += [StompFrame("ACK", {"id": message.ack_id}) for message in acks]
        await self._call(_enclosed(frames, ending))

    async def _call(self, frames: Iterable[StompFrame]) -> None:
        """Sends the frames at once. Only the last asks for a receipt, which covers them all."""
        *others, last = frames
        receipt = str(next(self._receipts))
        last = last._replace(headers={**last.headers, "receipt": receipt})
        self._writer.write(b"".join(frame.encode() for frame in (*others, last)))
        async with bounded():
            while (await self._read()).headers.get("receipt-id") != receipt:
                pass

    async def messages(self, within_s: float) -> list[InboxMessage]:
        async with bounded():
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
            raise LinkFailed(f"ERROR: {frame.headers.get('message', body)}")
        if command == "MESSAGE":
            is_redelivered = frame.headers.get("redelivered") == "true"
            self._messages.append(InboxMessage(body, is_redelivered, frame.headers["ack"]))
        return frame


@asynccontextmanager
async def stomp_link(
    host: str, access: ClientAccess, options: LinkOptions
) -> AsyncIterator[StompLink]:
    """Connects and logs in. At the end, the socket is closed without a DISCONNECT."""
    async with bounded():
        reader, writer = await asyncio.open_connection(host, PORT, ssl=access.http_context)
    try:
        link = StompLink(reader, writer, options)
        login = {} if access.token is None else {"login": USER, "passcode": access.token}
        if options.client_id:
            login["client-id"] = options.client_id
        await link.log_in({"host": host, **login})
        yield link
    finally:
        writer.transport.abort()


def _enclosed(frames: list[StompFrame], ending: str | None) -> list[StompFrame]:
    """Puts the frames into a transaction, if there is an ending."""
    if ending is None:
        return frames
    named = {"transaction": "t"}
    inner = [frame._replace(headers={**frame.headers, **named}) for frame in frames]
    return [StompFrame("BEGIN", named), *inner, StompFrame(ending.upper(), named)]
