"""Runs the Kafka server on simulated nodes, and talks to it in the wire format."""

import asyncio
import struct
from dataclasses import replace

from kafka.protocol.admin import CreateTopicsRequest
from kafka.protocol.api_header import ResponseClassRegistry

from node.protocols.kafka.server import KafkaServer
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.loop import run_simulation
from tests.simulation.protocol_servers import NO_PORT, server_parts

_LATENCY_S = 0.0002


class _ServerEnd(asyncio.Transport):
    """Stands for the socket of a KafkaConnection."""

    def __init__(self, client, connection, peer):
        super().__init__({"peername": peer})
        self.client, self.connection = client, connection
        self.is_paused = self.closing = False
        self.backlog = []

    def deliver(self, data):
        """None stands for the client's end of the stream."""
        self.backlog.append(data)
        self._flush()

    def _flush(self):
        while self.backlog and not (self.is_paused or self.closing):
            if (data := self.backlog.pop(0)) is None:
                self.close()
            else:
                self.connection.data_received(data)

    def pause_reading(self):
        self.is_paused = True

    def resume_reading(self):
        self.is_paused = False
        asyncio.get_running_loop().call_soon(self._flush)

    def writelines(self, parts):
        self.client.incoming(b"".join(parts))

    def get_write_buffer_size(self):
        return sum(map(len, self.client.unread or ()))

    def is_closing(self):
        return self.closing

    def close(self):
        if not self.closing:
            self.closing = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)
            asyncio.get_running_loop().call_soon(self.client.lost)

    abort = close


class WireClient:
    """Holds one connection. A request fails with ConnectionError if the connection closes."""

    def __init__(self, server, peer, client_id):
        self.client_id = client_id
        self.is_closed = server is None
        self._expected, self._outgoing, self.unread = [], [], None
        self._correlation_id = 0
        if server is not None:
            self.socket = _ServerEnd(self, server.new_connection(), peer)
            self.socket.connection.connection_made(self.socket)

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

    def write(self, data):
        if not self.is_closed:
            self._outgoing.append(data)
            loop = asyncio.get_running_loop()
            loop.call_later(_LATENCY_S, lambda: self.socket.deliver(self._outgoing.pop(0)))

    def close(self):
        self.write(None)

    def stop_reading(self):
        self.unread = []

    def resume_reading(self):
        unread, self.unread = self.unread, None
        for data in unread:
            self.incoming(data)
        self.socket.connection.resume_writing()

    def incoming(self, data):
        if self.unread is not None:
            self.unread.append(data)
            self.socket.connection.pause_writing()
            return
        while data:
            end = 4 + struct.unpack_from(">i", data)[0]
            (future, decode), frame, data = self._expected.pop(0), data[4:end], data[end:]
            if not future.done():
                future.set_result(decode(frame))

    def lost(self):
        self.is_closed = True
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


class KafkaNode(SimNode):
    """Has a KafkaServer in `kafka` while it runs."""

    kafka = None

    def _serve_clients(self, broker):
        cluster, endpoint = self.cluster, f"node-{self.node_id}:9092"
        endpoints = {"kafka": endpoint}
        cluster.service_options = replace(cluster.service_options, protocol_endpoints=endpoints)
        super()._serve_clients(broker)
        parts = server_parts(self, broker, kafka_advertise=endpoint, **cluster.settings)
        self.kafka = KafkaServer(parts, NO_PORT)
        self.kafka.start_tasks()

    async def _end(self, broker):
        server, self.kafka = self.kafka, None
        await server.close()
        await super()._end(broker)

    async def stop(self):
        server, self.kafka = self.kafka, None
        server.start_draining()
        self.broker.cluster.start_draining()
        await self.broker.hand_over_leaderships(within_s=5.0)
        await server.stop_serving(grace_s=1.0)
        await server.close()
        await super().stop()


class KafkaCluster(SimCluster):
    """`settings` are fields of NodeConfig for the Kafka servers."""

    def __init__(self, random, *, settings=None, **options):
        super().__init__(random, **options)
        self.settings = settings or {}
        self.nodes = {n: KafkaNode(self, n) for n in self.initial_peers}
        self._last_port = 0

    async def start(self):
        await super().start()

        def is_advertised():
            topologies = (node.services.api.admin.topology for node in self.nodes.values())
            return all(n.endpoint for topology in topologies for n in topology.listeners("kafka"))

        if all(node.machine_version_max >= 7 for node in self.nodes.values()):
            await self.until(is_advertised, "advertised Kafka ports")

    def connect(self, node_id=1, *, client_id="test", host="10.0.0.1"):
        """The connection to a node that is down is closed from the start."""
        self._last_port += 1
        return WireClient(self.nodes[node_id].kafka, (host, self._last_port), client_id)


def simulate(scenario, *, seed=1, security=None, **options):
    """Runs `await scenario(cluster)` on a started KafkaCluster."""

    async def run(random):
        cluster = KafkaCluster(random, **options)
        if security is not None:
            cluster.service_options = replace(cluster.service_options, security=security)
        try:
            await cluster.start()
            return await scenario(cluster)
        finally:
            await cluster.close()

    return run_simulation(run, seed=seed)
