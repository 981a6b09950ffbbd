"""Runs the Redis server on simulated nodes, and talks to it in the wire format."""

import asyncio
from collections import deque
from dataclasses import replace

from node.protocols.redis.server import RedisServer
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.loop import run_simulation
from tests.simulation.protocol_servers import NO_PORT, server_parts

_LATENCY_S = 0.0002
_CHUNK_BYTES = 256 << 10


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


class _ServerEnd(asyncio.Transport):
    """Stands for the socket of a RedisConnection."""

    def __init__(self, client, connection, peer):
        super().__init__({"peername": peer})
        self.client, self.connection = client, connection
        self.is_paused = self.closing = False
        self.backlog = deque()

    def deliver(self, data):
        """None stands for the client's end of the stream."""
        self.backlog.append(data)
        self._flush()

    def _flush(self):
        while self.backlog and not (self.is_paused or self.closing):
            if (data := self.backlog.popleft()) is None:
                self.connection.eof_received()
            else:
                self.connection.data_received(data)

    def pause_reading(self):
        self.is_paused = True

    def resume_reading(self):
        self.is_paused = False
        asyncio.get_running_loop().call_soon(self._flush)

    def write(self, data):
        self.client.incoming(data)

    def get_write_buffer_size(self):
        return len(self.client.unread or b"")

    def is_closing(self):
        return self.closing

    def close(self):
        if not self.closing:
            self.closing = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)
            asyncio.get_running_loop().call_soon(self.client.lost)

    abort = close


class WireClient:
    """Holds one connection. A command fails with ConnectionError if the connection closes."""

    def __init__(self, server, peer):
        self.is_closed = server is None
        self.received = bytearray()  # This has the replies that nobody expected.
        self.unread = None
        self._expected, self._outgoing = deque(), deque()
        if server is not None:
            self.socket = _ServerEnd(self, server.new_connection(), peer)
            self.socket.connection.connection_made(self.socket)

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

    def write(self, data):
        for at in range(0, len(data), _CHUNK_BYTES):
            self._transmit(data[at : at + _CHUNK_BYTES])

    def close(self):
        self._transmit(None)

    def _transmit(self, data):
        if not self.is_closed:
            self._outgoing.append(data)
            loop = asyncio.get_running_loop()
            loop.call_later(_LATENCY_S, lambda: self.socket.deliver(self._outgoing.popleft()))

    def stop_reading(self):
        self.unread = bytearray()

    def resume_reading(self):
        unread, self.unread = self.unread, None
        self.incoming(bytes(unread))
        self.socket.connection.resume_writing()

    def incoming(self, data):
        if self.unread is not None:
            self.unread += data
            self.socket.connection.pause_writing()
            return
        at = 0
        while at < len(data) and self._expected:
            reply, at = decode_reply(data, at)
            if not (future := self._expected.popleft()).done():
                future.set_result(reply)
        self.received += data[at:]

    def lost(self):
        self.is_closed = True
        while self._expected:
            if not (future := self._expected.popleft()).done():
                future.set_exception(ConnectionError("the connection is closed"))
                future.exception()  # A test may abandon a command.


class RedisNode(SimNode):
    """Has a RedisServer in `redis` while it runs."""

    redis = None

    def _serve_clients(self, broker):
        super()._serve_clients(broker)
        self.redis = RedisServer(server_parts(self, broker, **self.cluster.settings), NO_PORT)
        self.redis.start_tasks()

    async def _end(self, broker):
        server, self.redis = self.redis, None
        if server is not None:
            await server.close()
        await super()._end(broker)

    async def stop(self):
        server, self.redis = self.redis, None
        self.broker.cluster.start_draining()
        await self.broker.hand_over_leaderships(within_s=5.0)
        await server.stop_serving(grace_s=1.0)
        await server.close()
        await super().stop()


class RedisCluster(SimCluster):
    """`settings` are fields of NodeConfig for the Redis servers."""

    def __init__(self, random, *, settings=None, **options):
        super().__init__(random, **options)
        self.settings = settings or {}
        self.nodes = {n: RedisNode(self, n) for n in self.initial_peers}
        self._last_port = 0

    def connect(self, node_id=1, *, host="10.0.0.1"):
        """The connection to a node that is down is closed from the start."""
        self._last_port += 1
        return WireClient(self.nodes[node_id].redis, (host, self._last_port))


def simulate(scenario, *, seed=1, security=None, before_start=None, **options):
    """Runs `await scenario(cluster)` on a started RedisCluster."""

    async def run(random):
        cluster = RedisCluster(random, **options)
        if security is not None:
            cluster.service_options = replace(cluster.service_options, security=security)
        if before_start is not None:
            before_start(cluster)
        try:
            await cluster.start()
            return await scenario(cluster)
        finally:
            await cluster.close()

    return run_simulation(run, seed=seed)
