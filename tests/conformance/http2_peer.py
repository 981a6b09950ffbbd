"""An HTTP/2 server that sends only what a test tells it to, as a proxy or a stopping node might."""

import asyncio
from dataclasses import dataclass

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived
from hyperframe.frame import GoAwayFrame

GRPC_HEADERS = {":status": "200", "content-type": "application/grpc"}


class PeerConnection(asyncio.Protocol):
    """Reports each stream at its first data. It never extends a flow control window."""

    def __init__(self, on_stream):
        self.h2 = H2Connection(H2Configuration(client_side=False))
        self.closed = asyncio.Event()
        self._on_stream = on_stream
        self._reported = set()

    def connection_made(self, transport):
        self.transport = transport
        self.h2.initiate_connection()
        self.flush()

    def connection_lost(self, error):
        self.closed.set()

    def data_received(self, data):
        for event in self.h2.receive_data(data):
            if isinstance(event, DataReceived) and event.stream_id not in self._reported:
                self._reported.add(event.stream_id)
                self._on_stream(PeerStream(self, event.stream_id))
        self.flush()

    def flush(self):
        self.transport.write(self.h2.data_to_send())

    def go_away(self, last_stream_id):
        """Bypasses h2, which would send nothing after this frame."""
        self.transport.write(GoAwayFrame(last_stream_id=last_stream_id).serialize())


@dataclass
class PeerStream:
    connection: PeerConnection
    id: int

    def send_headers(self, headers, *, end=False):
        self.connection.h2.send_headers(self.id, list(headers.items()), end_stream=end)
        self.connection.flush()

    def send_data(self, data, *, end=False):
        self.connection.h2.send_data(self.id, data, end_stream=end)
        self.connection.flush()

    def send_message(self, message):
        self.send_data(b"\0" + len(message).to_bytes(4) + message)

    def respond(self, *messages, status="0"):
        self.send_headers(GRPC_HEADERS)
        for message in messages:
            self.send_message(message)
        self.send_headers({"grpc-status": status}, end=True)

    def reset(self, error_code):
        self.connection.h2.reset_stream(self.id, error_code)
        self.connection.flush()


class Peer:
    def __init__(self):
        self._streams = asyncio.Queue()
        self._connections = []

    async def __aenter__(self):
        self._server = await asyncio.get_running_loop().create_server(self._accept, "127.0.0.1", 0)
        self.endpoint = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self.stop_listening()
        for connection in self._connections:
            connection.transport.abort()

    def stop_listening(self):
        self._server.close()

    def _accept(self):
        self._connections.append(PeerConnection(self._streams.put_nowait))
        return self._connections[-1]

    async def next_stream(self):
        return await self._streams.get()
