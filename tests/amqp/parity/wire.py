"""A blocking AMQP connection that sends exactly the methods it is given."""

from __future__ import annotations

import socket
import struct
from collections import defaultdict
from typing import Any, NamedTuple

from pamqp import body, commands, frame, header

_TIMEOUT_S = 30
_CAPABILITIES = {"consumer_cancel_notify": True, "basic.nack": True, "publisher_confirms": True}
_CONTENT_METHODS = ("Basic.Deliver", "Basic.GetOk", "Basic.Return")


class ReceivedMethod(NamedTuple):
    name: str
    fields: dict[str, Any]


class ProbeConnection:
    """Collects what the broker sends in `received`, by channel, and confirms every close."""

    def __init__(
        self, address: str, vhost: str = "/", user: str = "guest", password: str = "guest"
    ) -> None:
        host, port = address.split(":")
        self._socket = socket.create_connection((host, int(port)), _TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._file = self._socket.makefile("rb")
        self.received: defaultdict[int, list[ReceivedMethod]] = defaultdict(list)
        self.channels = {0}
        self._socket.sendall(header.ProtocolHeader().marshal())
        self.wait(0, ["Connection.Start"])
        response = f"\0{user}\0{password}"
        login = {"client_properties": {"capabilities": _CAPABILITIES}, "response": response}
        self.send(0, "Connection.StartOk", login)
        self.wait(0, ["Connection.Tune"])
        self.send(0, "Connection.TuneOk", {"channel_max": 100, "frame_max": 131072})
        self.call(0, "Connection.Open", {"virtual_host": vhost})
        self.received.clear()

    def close(self) -> None:
        self.channels.clear()
        self._file.close()
        self._socket.close()

    def open_channel(self, channel: int) -> None:
        if channel not in self.channels:
            self.channels.add(channel)
            self.call(channel, "Channel.Open", {})
            self.received[channel].pop()

    def send(self, channel: int, name: str, fields: dict[str, Any]) -> list[str]:
        """Returns the names of the possible replies."""
        fields = dict(fields)
        content, properties = fields.pop("body", "").encode(), fields.pop("properties", {})
        group, method_name = name.split(".")
        method = getattr(getattr(commands, group), method_name)(**fields)
        frames = [method]
        if name == "Basic.Publish":
            encoded = commands.Basic.Properties(**properties)
            frames.append(header.ContentHeader(0, len(content), encoded))
            frames += [body.ContentBody(content)] if content else []
        self._socket.sendall(b"".join(frame.marshal(each, channel) for each in frames))
        return method.valid_responses if method.synchronous and not fields.get("nowait") else []

    def call(self, channel: int, name: str, fields: dict[str, Any]) -> None:
        if channel in self.channels and (replies := self.send(channel, name, fields)):
            self.wait(channel, replies)

    def wait(self, channel: int, names: list[str]) -> None:
        """Reads until one of these methods arrives or the channel is closed."""
        while channel in self.channels:
            number, name = self._receive()
            if number == channel and name in names:
                return

    def wait_for_any(self, channels: list[int]) -> None:
        """Reads until each of these channels has received a method or is closed."""
        while any(not self.received[each] and each in self.channels for each in channels):
            self._receive()

    def _receive(self) -> tuple[int, str]:
        channel, method = self._frame()
        fields = dict(method)
        if method.name in _CONTENT_METHODS:
            _, head = self._frame()
            content = b""
            while len(content) < head.body_size:
                content += self._frame()[1].value
            properties = {key: value for key, value in head.properties if value not in (None, "")}
            fields |= {"properties": properties, "body": content.decode()}
        self.received[channel].append(ReceivedMethod(method.name, fields))
        if method.name in ("Channel.Close", "Connection.Close"):
            self.send(channel, f"{method.name}Ok", {})
        if method.name.startswith("Channel.Close"):
            self.channels.discard(channel)
        elif method.name.startswith("Connection.Close"):
            self.close()
        return channel, method.name

    def _frame(self) -> tuple[int, Any]:
        while True:
            start = self._file.read(7)
            assert start, "the broker closed the socket without Connection.Close"
            kind, _, size = struct.unpack(">BHI", start)
            rest = self._file.read(size + 1)
            if kind != 8:  # A heartbeat carries nothing to compare.
                return frame.unmarshal(start + rest)[1:]
