"""Connects the drivers of mirrors to the protocol servers of a simulated cluster."""

import asyncio
import itertools
from collections import deque
from functools import partial

from node.protocols.sources.redis import link
from tests.simulation.sockets import ServerEnd

_SERVERS = {
    6379: lambda node: node.redis,
    9092: lambda node: node.kafka,
    61613: lambda node: node.stomp,
    61616: lambda node: node.openwire,
}


class Socket:
    """Stands for the StreamWriter of a connection and for its transport."""

    def __init__(self, server, peer, socket_link):
        self.reader, self.transport = asyncio.StreamReader(), self
        self._link = socket_link
        self._delay_s, self._in_transit = socket_link.delay_s, deque()
        self._is_closed = False
        self._end = ServerEnd(self, server.new_connection(), peer)

    def write(self, data):
        if not self._is_closed:
            self._transmit(partial(self._end.deliver, bytes(data)))

    def writelines(self, parts):
        self.write(b"".join(parts))

    async def drain(self):
        pass

    def close(self):
        self._transmit(partial(self._end.deliver, self._end.close))
        self._end_reading()

    abort = close

    def is_closing(self):
        return self._is_closed

    def get_extra_info(self, _name):
        return None

    def cut(self):
        """Loses what is in transit, in both directions."""
        self._in_transit.clear()
        self._end.close()
        self._end_reading()

    def incoming(self, data):
        self._transmit(partial(self._reach_client, bytes(data)))

    def lost(self):
        self._transmit(self._end_reading)

    def _transmit(self, arrive):
        self._in_transit.append(arrive)
        asyncio.get_running_loop().call_later(self._delay_s, self._deliver)

    def _deliver(self):
        if self._link.is_frozen:
            asyncio.get_running_loop().call_later(1, self._deliver)
        elif self._in_transit:
            self._in_transit.popleft()()

    def _reach_client(self, data):
        if not self._is_closed:
            self.reader.feed_data(data)

    def _end_reading(self):
        self._is_closed = True
        self.reader.feed_eof()


class SocketLink:
    """Leads all connections of the drivers to one node, and can be cut. `patch` is a MonkeyPatch,
    and `delay_s` applies to new connections. With `host`, it leaves the connections to other hosts
    to the link that was created before it."""

    def __init__(self, node, patch, host=None):
        self.delay_s = 0.0002
        self.is_frozen = False  # Connections are accepted and stay open, but all data waits.
        self._node = node
        self._host = host
        self._earlier = getattr(asyncio.open_connection, "__self__", None)
        self._is_cut = False
        self._sockets, self._ports = [], itertools.count(1)

        async def connect_redis(connection):
            connection._reader, connection._writer = await self._open("", connection.port)

        patch.setattr(asyncio, "open_connection", self._open)
        patch.setattr(link._Connection, "_connect", connect_redis)

    async def _open(self, host, port, **_options):
        if self._host not in (None, host):
            return await self._earlier._open(host, port)
        await asyncio.sleep(2 * self.delay_s)  # The handshake takes a round trip.
        if self._is_cut or (server := _SERVERS[port](self._node)) is None:
            raise ConnectionRefusedError(111, "refused")
        socket = Socket(server, ("10.0.0.2", next(self._ports)), self)
        self._sockets = [*(one for one in self._sockets if not one.is_closing()), socket]
        return socket.reader, socket

    def cut(self):
        self._is_cut = True
        for socket in self._sockets:
            socket.cut()

    def heal(self):
        self._is_cut = False
