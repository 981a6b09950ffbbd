"""Opens the connections of one client, which is either anonymous or the restricted user."""

import json
from contextlib import ExitStack

from node.server.http_port import HttpPort
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.openwire.harness import OpenWireCluster
from tests.simulation.protocol_servers import NO_PORT, server_parts
from tests.simulation.redis.harness import RedisCluster
from tests.simulation.sockets import SingleRequest
from tests.simulation.sqs.harness import Sqs
from tests.simulation.stomp.harness import StompCluster
from tests.simulation.whole.operations.site import Refused

ANONYMOUS_ONLY = ("kafka", "sqs", "mqtt")


class BadRequest(Exception):
    """A definite refusal of a change."""


class Connections(ExitStack):
    """Closing it breaks the sockets."""

    def __init__(self, site, native=None, token=""):
        super().__init__()
        self.site = site
        self.native = native or site.client
        self.token = token
        self._login = {"user": ":token", "password": token} if token else {}

    async def _socket(self, connect):
        client = connect(self.site.cluster, (await self.site.node()).node_id)
        self.callback(client.drop)
        return client

    async def amqp(self):
        client = await self._socket(type(self.site.cluster).socket)
        await client.open(**self._login)
        return await client.channel()

    async def amqp10(self):
        client = await self._socket(type(self.site.cluster).socket10)
        await client.open(**self._login)
        return await client.session()

    async def stomp(self):
        client = await self._socket(StompCluster.socket)
        await client.open(login=self._login.get("user"), passcode=self._login.get("password"))
        return client

    async def openwire(self):
        client = await self._socket(OpenWireCluster.socket)
        await client.open(**self._login)
        return client

    async def redis(self):
        client = await self._socket(RedisCluster.connect)
        if self.token:
            await client.call("AUTH", self.token)
        return client

    def kafka(self):
        """Yields a connection to one node after another, for a search of the leader."""
        for node_id in list(self.site.cluster.nodes):
            if node_id in self.site.cluster.nodes:  # A worker may have retired meanwhile.
                client = KafkaCluster.connect(self.site.cluster, node_id)
                self.callback(client.drop)
                yield client

    async def sqs(self, method, *arguments, **named):
        node = await self.site.node()
        async with node.request():
            return await method(Sqs(self.site.cluster, node.node_id), *arguments, **named)


async def manage(site, verb, path, document=None):
    """Calls RabbitMQ's management API."""
    body = b"" if document is None else json.dumps(document).encode()
    head = (
        f"{verb} /api/{path} HTTP/1.0\r\nHost: localhost\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    node = await site.node()
    server = HttpPort(server_parts(node, node.broker), NO_PORT)
    await server._runner.setup()
    request = SingleRequest(server, site.cluster.new_peer(), head.encode() + body)
    try:
        async with node.request():
            await request.closed.wait()
    finally:
        request.socket.close()
        await request.closed.wait()
        await server.close(grace_s=0.0)
    if not request.response:
        raise ConnectionError("the node closed the connection without a response")
    head, _, body = request.response.partition(b"\r\n\r\n")
    status = int(head.split()[1])
    if status >= 400:
        raise (BadRequest if status < 500 else Refused)(status, body)
    return json.loads(body or "null")
