"""Runs the Redis server on simulated nodes, and talks to it in the wire format."""

import asyncio
from collections import deque

from tests.simulation.harness import simulated
from tests.simulation.protocol_servers import ProtocolCluster
from tests.simulation.sockets import ClientEnd


class ErrorReply(Exception):
    """Is raised by `call`, and returned by `send` and within arrays."""

    def __eq__(self, other):
        return isinstance(other, ErrorReply) and self.args == other.args

    def __hash__(self):
        return hash(self.args)


def encode_command(*args: object) -> bytes:
    words = [one if isinstance(one, bytes) else str(one).encode() for one in args]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


def decode_reply(data, at=0):
    """Returns a reply and its end. A status is a str, and a bulk string is bytes."""
    end = data.index(b"\r\n", at)
    kind, line, at = data[at : at + 1], data[at + 1 : end], end + 2
    if kind in b"+-":
        text = line.decode(errors="surrogateescape")
        return (text if kind == b"+" else ErrorReply(text)), at
    if kind == b":":
        return int(line), at
    if kind == b"_" or line == b"-1":
        return None, at
    if kind in b"$=":
        end = at + int(line)
        assert data[end : end + 2] == b"\r\n"
        return data[at + (4 if kind == b"=" else 0) : end], end + 2
    assert kind in b"*~%>", kind
    items = []
    for _ in range(int(line) * (2 if kind == b"%" else 1)):
        item, at = decode_reply(data, at)
        items.append(item)
    return (dict(zip(items[::2], items[1::2], strict=True)) if kind == b"%" else items), at


class WireClient(ClientEnd):
    """Holds one connection. A command fails with ConnectionError if the connection closes."""

    def __init__(self, server, peer):
        self.received = bytearray()  # This has the replies that nobody expected.
        self._expected = deque()
        self.attach(server, peer)

    async def call(self, *args):
        if isinstance(reply := await self.send(*args), ErrorReply):
            raise reply
        return reply

    def send(self, *args):
        """Returns a future for the reply, which may be an ErrorReply."""
        self.write(encode_command(*args))
        return self.expect()

    async def pipeline(self, *commands):
        """Sends the commands in one write, and returns their replies."""
        self.write(b"".join(encode_command(*command) for command in commands))
        return [await reply for reply in [self.expect() for _ in commands]]

    async def multi(self, *commands):
        """Returns the reply to EXEC."""
        return (await self.pipeline(["MULTI"], *commands, ["EXEC"]))[-1]

    def pushes(self):
        """Takes the messages and replies that nobody expected."""
        data, found, at = bytes(self.received), [], 0
        self.received.clear()
        while at < len(data):
            reply, at = decode_reply(data, at)
            found.append(reply)
        return found

    def expect(self):
        self._expected.append(future := asyncio.get_running_loop().create_future())
        if self.is_closed:
            self.lost()
        return future

    close = ClientEnd.write_eof

    def incoming(self, data):
        at = 0
        while at < len(data) and self._expected:
            reply, at = decode_reply(data, at)
            if not (future := self._expected.popleft()).done():
                future.set_result(reply)
        self.received += data[at:]

    def lost(self):
        super().lost()
        while self._expected:
            if not (future := self._expected.popleft()).done():
                future.set_exception(ConnectionError("the connection is closed"))
                future.exception()  # A test may abandon a command.


class RedisCluster(ProtocolCluster):
    protocols = ("redis",)

    def connect(self, node_id=1, *, host="10.0.0.1"):
        """The connection to a node that is down is closed from the start."""
        return WireClient(self.nodes[node_id].redis, self.new_peer(host))


with_redis = simulated(kind=RedisCluster)
