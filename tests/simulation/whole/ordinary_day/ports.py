"""Gives simulated nodes HTTP and SQS ports, and lets their gRPC port stop as a real one does."""

import asyncio
import json

from node.protocols.sqs.listener import SqsServer
from node.server.http_port import HttpPort
from quorumq.testing.in_process import InProcessServer
from tests.simulation.protocol_servers import SERVERS
from tests.simulation.sockets import SingleRequest

_GRPC_GRACE_S = 1.0
_stop_at_once = InProcessServer.stop


class HttpFailure(Exception):
    """Holds the status and the body of a response."""


class _SimulatedPort:
    is_closed = False

    def start_tasks(self):
        """An HTTP server has none before its first request."""

    async def prepare(self):
        """Replaces `start`, which would open a socket."""

    async def close(self, *, grace_s=0.0):
        self.is_closed = True
        await super().close(grace_s=grace_s)

    async def call(self, peer, request_line, document=None, *headers):
        """Returns the JSON of a successful response."""
        if self.is_closed:
            raise ConnectionRefusedError
        await self.prepare()
        body = "" if document is None else json.dumps(document)
        head = f"{request_line} HTTP/1.0", "Host: localhost", f"Content-Length: {len(body)}"
        request = SingleRequest(self, peer, "\r\n".join([*head, *headers, "", body]).encode())
        try:
            await request.closed.wait()
        finally:
            request.socket.close()
        if not request.response:
            raise ConnectionResetError
        head, _, body = request.response.partition(b"\r\n\r\n")
        if (status := int(head.split()[1])) != 200:
            raise HttpFailure(status, body.decode())
        return json.loads(body)


class _HttpPort(_SimulatedPort, HttpPort):
    async def prepare(self):
        if self._runner.server is None:
            await self._runner.setup()


class _SqsPort(_SimulatedPort, SqsServer):
    pass


async def _stop_with_grace(server):
    server.reachable = False
    if running := [call.task for call in server._calls]:
        await asyncio.wait(running, timeout=_GRPC_GRACE_S)
    await _stop_at_once(server)


def install(cluster, patch):
    patch.setattr(InProcessServer, "stop", _stop_with_grace)
    for name, server in ("sqs", _SqsPort), ("http", _HttpPort):
        patch.setitem(SERVERS, name, server)
        cluster.protocols += (name,)
        for node in cluster.nodes.values():
            setattr(node, name, None)
