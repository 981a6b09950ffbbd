"""Adds the HTTP and SQS ports to the servers that simulated nodes start and stop."""

import json

from node.protocols.http.adapter import HttpAdapter
from node.protocols.sqs.listener import SqsServer
from tests.simulation.protocol_servers import SERVERS
from tests.simulation.sockets import SingleRequest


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


class _HttpPort(_SimulatedPort, HttpAdapter):
    async def prepare(self):
        if self._runner.server is None:
            await self._runner.setup()


class _SqsPort(_SimulatedPort, SqsServer):
    pass


def install(cluster, patch):
    for name, server in ("sqs", _SqsPort), ("http", _HttpPort):
        patch.setitem(SERVERS, name, server)
        cluster.protocols += (name,)
        for node in cluster.nodes.values():
            setattr(node, name, None)
