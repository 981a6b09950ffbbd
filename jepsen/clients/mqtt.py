"""Speaks MQTT on one connection, over a real socket or a simulated one."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Protocol

from jepsen.clients import mqtt_packets as p

PORT = 1883


class MqttIndeterminate(Exception):
    """What was sent may have taken effect, or may still do so. The connection is unusable."""


class MqttSocket(Protocol):
    def write(self, data: bytes) -> None: ...

    def abort(self) -> None: ...


class MqttLink(asyncio.Protocol):
    """Collects the packets that arrive. Whoever opens the connection sets `socket`."""

    socket: MqttSocket

    def __init__(self, version: int) -> None:
        self.version = version
        self._packets: deque[p.Packet] = deque()
        self._buffer = bytearray()
        self._is_closed = False
        self._changed = asyncio.Event()

    def send(self, *packets: p.Packet) -> None:
        if packets and not self._is_closed:
            self.socket.write(b"".join(p.encode(packet, self.version) for packet in packets))

    async def receive(self, within_s: float) -> list[p.Packet]:
        """Returns what has arrived, or nothing after the time. Raises MqttIndeterminate."""
        try:
            async with asyncio.timeout(within_s):
                await self._arrival()
        except TimeoutError:
            return []
        packets, self._packets = list(self._packets), deque()
        return packets

    async def expect(self, kind: int, within_s: float) -> p.Packet:
        """Returns the next packet, which must be of this kind. Raises MqttIndeterminate."""
        try:
            async with asyncio.timeout(within_s):
                await self._arrival()
        except TimeoutError:
            raise MqttIndeterminate("no answer") from None
        if (packet := self._packets.popleft()).kind != kind or packet.reason:
            raise MqttIndeterminate(f"type {packet.kind}, {packet.reason:#x}, {packet.properties}")
        return packet

    async def _arrival(self) -> None:
        while not self._packets:
            if self._is_closed:
                raise MqttIndeterminate("closed")
            self._changed.clear()
            await self._changed.wait()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while (packet := p.take_packet(self._buffer, self.version)) is not None:
            self._packets.append(packet)
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closed = True
        self._changed.set()
