"""Runs the Kafka server on simulated nodes, and talks to it in the wire format."""

import asyncio
import struct

from kafka.protocol.admin import CreateTopicsRequest
from kafka.protocol.api_header import ResponseClassRegistry

from tests.simulation.harness import simulated
from tests.simulation.protocol_servers import ProtocolCluster
from tests.simulation.sockets import ClientEnd


class WireClient(ClientEnd):
    """Holds one connection. A request fails with ConnectionError if the connection closes."""

    def __init__(self, server, peer, client_id, listener="kafka"):
        self.client_id = client_id
        self._expected = []
        self._correlation_id = 0
        self.attach(server, peer, listener=listener)

    def frame(self, request, version):
        self._correlation_id += 1
        request.API_VERSION = version
        request.with_header(correlation_id=self._correlation_id, client_id=self.client_id)
        return bytes(request.encode(header=True, framed=True))

    def send(self, request, version):
        """Returns a future for the response, which is None at once if acks is 0."""
        self.write(self.frame(request, version))
        if not request.expect_response():
            (done := asyncio.get_running_loop().create_future()).set_result(None)
            return done
        kind, sent = ResponseClassRegistry.get_response_class(request.header), self._correlation_id

        def decode(frame):
            response = kind.decode(frame, header=True)
            assert response.header.correlation_id == sent
            return response

        return self.expect(decode)

    async def call(self, request, version):
        return await self.send(request, version)

    def expect(self, decode=bytes):
        """Returns a future for the next frame, without its size."""
        future = asyncio.get_running_loop().create_future()
        self._expected.append((future, decode))
        if self.is_closed:
            self.lost()
        return future

    close = ClientEnd.drop

    def incoming(self, data):
        while data:
            end = 4 + struct.unpack_from(">i", data)[0]
            (future, decode), frame, data = self._expected.pop(0), data[4:end], data[end:]
            if not future.done():
                future.set_result(decode(frame))

    def lost(self):
        super().lost()
        while self._expected:
            if not (future := self._expected.pop(0)[0]).done():
                future.set_exception(ConnectionError("the connection is closed"))
                future.exception()  # A test may abandon a request.

    async def create_topic(self, name, partitions=1, configs=None, replication_factor=-1):
        new = CreateTopicsRequest.CreatableTopic
        topic = new(
            name=name,
            num_partitions=partitions,
            replication_factor=replication_factor,
            configs=[
                new.CreatableTopicConfig(name=key, value=value)
                for key, value in (configs or {}).items()
            ],
        )
        (created,) = (await self.call(CreateTopicsRequest(topics=[topic]), 7)).topics
        assert created.error_code == 0, created.error_message
        return created


class KafkaCluster(ProtocolCluster):
    protocols = ("kafka",)

    async def start(self):
        await super().start()

        def is_advertised():
            topologies = (node.services.api.admin.topology for node in self.nodes.values())
            return all(n.endpoint for topology in topologies for n in topology.listeners("kafka"))

        await self.until(is_advertised, "advertised Kafka ports")

    def connect(self, node_id=1, *, client_id="test", host="10.0.0.1", listener="kafka"):
        """The connection to a node that is down is closed from the start."""
        return WireClient(self.nodes[node_id].kafka, self.new_peer(host), client_id, listener)


with_kafka = simulated(kind=KafkaCluster)
