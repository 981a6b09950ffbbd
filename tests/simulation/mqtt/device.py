"""Simulates a client that keeps its half of a persistent session, and reconnects by itself."""

import asyncio
import itertools
from contextlib import suppress

from jepsen.clients import mqtt_packets as p
from node.base.rpc.call import Deadline
from node.messaging.mqtt.sessions.names import session_key
from node.messaging.queues.replicated.directory import QueueDirectory
from tests.simulation.mqtt.client import MqttFailure

_PACKET_IDS = 3  # Each is soon used again, so one that a session fails to forget loses a message.


def queue_of(cluster, client_id):
    catalog = max((one.catalog for one in cluster.brokers()), key=lambda one: one.version)
    return QueueDirectory(catalog).get(session_key("default", client_id))


def group_of(cluster, client_id):
    name = queue_of(cluster, client_id).topic
    topics = (one.catalog.topic_by_name(name) for one in cluster.brokers())
    return next(filter(None, topics)).group_ids[0]


def state_of(cluster, client_id):
    return cluster.leader(group_of(cluster, client_id)).store.machine.mqtt.state


async def describe(cluster, client_id):
    node = next(one for one in cluster.nodes.values() if one.is_up)
    return await node.services.mqtt.sessions.describe(queue_of(cluster, client_id), Deadline(10))


class Device:
    """Hands a QoS 2 message to `delivered` when it first arrives, and then ignores its packet id
    until the PUBREL. That reveals both a repeat under another id and an id that is never released.

    `on_step` is called before a packet is handled and after one is sent. If it returns True, the
    connection is dead, and the rest of its packets are lost.
    """

    def __init__(self, cluster, client_id, version=5):
        self.client_id = client_id
        self.delivered = []
        self.unfinished = {}  # the PUBLISH or PUBREL to repeat, by packet id
        self.unreleased = set()
        self.on_step = lambda _device, _name: False
        self.node_id = 1
        self.client = None  # while it is connected
        self._cluster = cluster
        self._version = version
        self._ids = itertools.cycle(range(1, _PACKET_IDS + 1))
        self._seen = set()
        self._has_session = False

    async def run(self):
        while True:
            if not self._cluster.nodes[self.node_id].is_up:
                up = [n for n, node in self._cluster.nodes.items() if node.is_up]
                self.node_id = self._cluster.random.choice(up)
            with suppress(MqttFailure):
                options = {"version": self._version, "auto_ack": False}
                await self._serve(
                    await self._cluster.resume(self.client_id, self.node_id, **options)
                )
            self.client = None
            await asyncio.sleep(0.05)

    async def move_to(self, node_id):
        if self.node_id != node_id:
            self.node_id, former = node_id, self.client
            former.drop()
            await self._cluster.until(lambda: self.client not in (None, former), "a connection")

    def publish(self, topic, payload, qos):
        packet = p.message(topic, payload, qos)
        packet.packet_id = next(self._ids)
        assert packet.packet_id not in self.unfinished
        self.unfinished[packet.packet_id] = packet
        if self.client is not None:
            self._send(self.client, packet)

    async def _serve(self, client):
        assert client.connack.session_present or not self._has_session, "the session is lost"
        self.client, self._has_session = client, True
        for packet in list(self.unfinished.values()):
            self._send(client, packet)
        for place in itertools.count(1):
            await client.until(lambda: len(client.packets) > place)  # noqa: B023
            packet = client.packets[place]
            if self.client is None or self.on_step(self, f"receives {packet.kind}"):
                await client.closing()
                return
            self._handle(client, packet)

    def _handle(self, client, packet):
        packet_id = packet.packet_id
        if packet.kind == p.PUBLISH:
            assert packet.dup or (packet_id, packet.payload) not in self._seen, "DUP is not set"
            self._seen.add((packet_id, packet.payload))
            if packet_id not in self.unreleased:
                self.delivered.append(packet.payload)
            if packet.qos == 2:
                self.unreleased.add(packet_id)
            self._send(client, p.Packet(p.PUBACK if packet.qos == 1 else p.PUBREC, packet_id))
        elif packet.kind == p.PUBREL:
            self.unreleased.discard(packet_id)
            self._send(client, p.Packet(p.PUBCOMP, packet_id))
        elif packet.kind == p.PUBREC:
            assert packet.reason < p.FAILURE, packet
            self.unfinished[packet_id] = p.Packet(p.PUBREL, packet_id)
            self._send(client, self.unfinished[packet_id])
        elif packet.kind in (p.PUBACK, p.PUBCOMP):
            assert packet.kind == p.PUBCOMP or packet.reason < p.FAILURE, packet
            del self.unfinished[packet_id]

    def _send(self, client, packet):
        client.write(p.encode(packet, self._version))
        packet.dup = packet.kind == p.PUBLISH
        self.on_step(self, f"sends {packet.kind}")
