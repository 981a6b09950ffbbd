"""Calls the management API of a simulated cluster that requires authentication."""

import asyncio
import json
from dataclasses import dataclass, replace

import aiohttp

from node.api.auth.options import AuthMode
from node.server.http_port import HttpPort
from tests.simulation.amqp10.harness import Amqp10Cluster
from tests.simulation.harness import ROOT_TOKEN, simulated
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.protocol_servers import NO_PORT, server_parts
from tests.simulation.sockets import SingleRequest
from tests.simulation.stomp.client import StompClient
from tests.simulation.whole.environment import repeatable_process

PASSWORD = "only-for-this-test"
ALL = {"configure": ".*", "write": ".*", "read": ".*"}
NOTHING = dict.fromkeys(ALL, "")
ADA = {"user": "ada", "password": PASSWORD, "vhost": "shop"}
ROOT = {"password": ROOT_TOKEN, "user": ":token", "vhost": "shop"}


@dataclass
class Caller:
    server: HttpPort
    user: str = ""
    password: str = ROOT_TOKEN

    def of(self, user, password=PASSWORD):
        return replace(self, user=user, password=password)

    async def send(self, *request):
        head, answer = await self.exchange(*request)
        return int(head.split()[1]), json.loads(answer or "null")

    async def exchange(self, method, path, document=None):
        """Returns the head and the body of the response."""
        body = "" if document is None else json.dumps(document)
        request = (
            f"{method} /api/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n"
            f"Authorization: {aiohttp.encode_basic_auth(self.user, self.password)}\r\n"
            f"Content-Type: application/json\r\n\r\n{body}"
        )
        socket = SingleRequest(self.server, ("10.0.0.1", 1), request.encode())
        async with asyncio.timeout(60):
            await socket.closed.wait()
        head, _, answer = socket.response.partition(b"\r\n\r\n")
        return head, answer

    async def status(self, *request):
        return (await self.send(*request))[0]

    async def require(self, *request):
        status, answer = await self.send(*request)
        assert status < 300, answer
        return answer

    async def get(self, path):
        return await self.require("GET", path)

    async def put(self, path, **document):
        await self.require("PUT", path, document)

    async def refusal(self, *request):
        status, answer = await self.send(*request)
        assert status == 400, (request, answer)
        return answer["reason"]

    async def add_ada(self, **rights):
        await self.put("users/ada", password=PASSWORD, tags="")
        await self.put("permissions/shop/ada", **NOTHING | rights)


class RabbitmqCluster(Amqp10Cluster):
    """Serves all protocols that have virtual hosts. Its STOMP and MQTT clients default to root."""

    protocols = (*Amqp10Cluster.protocols, "stomp", "mqtt")

    async def stomp(self, host, login=":token", passcode=ROOT_TOKEN):
        client = StompClient(self.nodes[1].stomp, self.new_peer())
        await client.open(host=host, login=login, passcode=passcode)
        return client

    async def mqtt(self, user, password=ROOT_TOKEN, client_id="device", node_id=1, **options):
        client = MqttClient(self.nodes[node_id].mqtt, self.new_peer())
        await client.open(client_id, user=user, password=password, **options)
        return client


@simulated(kind=RabbitmqCluster, nodes=1, auth=AuthMode.REQUIRED).extend
async def with_shop(cluster):
    """Creates the virtual host `shop`, and adds a Caller that is root."""
    node = cluster.nodes[1]
    server = HttpPort(server_parts(node, node.broker), NO_PORT)
    await server._runner.setup()
    with repeatable_process(0) as patch:
        patch.setattr("node.api.auth.scram.ITERATIONS", 16)
        api = Caller(server)
        assert await api.status("PUT", "vhosts/shop") == 201
        yield cluster, api
    await server.close(grace_s=0.0)
