"""Talks to a simulated MQTT server in the wire format, with the codec of the fault tests.

Further keyword arguments are properties, by their names in jepsen/clients/mqtt_packets.py.
"""

import asyncio
import itertools
from contextlib import suppress

from jepsen.clients import mqtt_packets as p
from jepsen.clients.mqtt_packets import Packet
from tests.simulation.sockets import ClientEnd

_PATIENCE_S = 120.0


class MqttFailure(Exception):
    """Reports a refused CONNECT or a closed connection. `reason` is the server's code, or None."""

    def __init__(self, packet):
        self.reason = None if packet is None else packet.reason
        super().__init__("closed" if packet is None else f"{self.reason:#x} {packet.properties}")


class MqttClient(ClientEnd):
    """Holds one connection. `packets` has all that it has received, and `messages` the PUBLISH
    packets that were not taken yet. With `auto_ack`, it answers PUBLISH and PUBREL by itself."""

    def __init__(self, server, peer, *, version=5, auto_ack=True):
        self.version, self.auto_ack = version, auto_ack
        self.packets, self.messages = [], []
        self.connack = self.farewell = None  # The second is the server's DISCONNECT.
        self._unanswered = []  # Nobody has waited for these packets yet.
        self._buffer = bytearray()
        self._ids = itertools.cycle(range(1, 1 << 16))
        self._changed = asyncio.Event()
        self.attach(server, peer)

    async def open(self, client_id, **options):
        """Takes the options of `encode_connect`, and returns the CONNACK."""
        self.write(p.encode_connect(client_id, version=self.version, **options))
        self.connack = await self.answer(p.CONNACK)
        if self.connack.reason:
            raise MqttFailure(self.connack)
        return self.connack

    def send(self, kind, packet_id=0, **fields):
        self.write(p.encode(Packet(kind, packet_id, **fields), self.version))

    async def answer(self, kind, packet_id=0):
        """Waits for a packet other than PUBLISH, and returns it once."""

        def find():
            wanted = kind, packet_id
            return next((a for a in self._unanswered if (a.kind, a.packet_id) == wanted), None)

        await self.until(find)
        self._unanswered.remove(found := find())
        return found

    async def call(self, kind, answer_kind, packet_id=0, **fields):
        self.send(kind, packet_id, **fields)
        return await self.answer(answer_kind, packet_id)

    async def subscribe(
        self, topic, qos=1, *, no_local=False, as_published=False, retain_handling=0, **properties
    ):
        """Returns the granted QoS, or the reason code."""
        options = bytes([qos | no_local << 2 | as_published << 3 | retain_handling << 4])
        fields = {"topic": topic, "payload": options, "properties": properties}
        return (await self.call(p.SUBSCRIBE, p.SUBACK, next(self._ids), **fields)).payload[0]

    async def unsubscribe(self, topic):
        """Returns the reason code, which is 0 in MQTT 3.1.1."""
        return sum(
            (await self.call(p.UNSUBSCRIBE, p.UNSUBACK, next(self._ids), topic=topic)).payload
        )

    async def change_many(self, kind, filters):
        """Sends one SUBSCRIBE or UNSUBSCRIBE, and returns its codes."""
        packet_id = next(self._ids)
        self.write(p.encode_filters(kind, packet_id, filters, self.version))
        return list((await self.answer(kind + 1, packet_id)).payload)

    def send_publish(
        self, topic, payload=b"", qos=1, *, retain=False, dup=False, packet_id=0, **properties
    ):
        """Returns the packet id, without waiting for an answer."""
        packet = p.message(topic, payload, qos, retain, **properties)
        packet.packet_id, packet.dup = qos and (packet_id or next(self._ids)), dup
        self.write(p.encode(packet, self.version))
        return packet.packet_id

    async def publish(self, topic, payload=b"", qos=1, **options):
        """Completes the exchange, and returns the reason code of the PUBACK or PUBREC."""
        packet_id = self.send_publish(topic, payload, qos, **options)
        if not qos:
            return 0
        reason = (await self.answer(p.PUBACK if qos == 1 else p.PUBREC, packet_id)).reason
        if qos == 2 and reason < p.FAILURE:
            await self.call(p.PUBREL, p.PUBCOMP, packet_id)
        return reason

    def ack(self, message):
        """Sends the PUBACK or the PUBREC."""
        if message.qos:
            self.send(p.PUBACK if message.qos == 1 else p.PUBREC, message.packet_id)

    async def ping(self):
        await self.call(p.PINGREQ, p.PINGRESP)

    async def take(self, count=1):
        await self.until(lambda: len(self.messages) >= count)
        taken, self.messages = self.messages[:count], self.messages[count:]
        return taken

    async def payloads(self, count):
        return [message.payload for message in await self.take(count)]

    async def take_within(self, duration_s):
        """Returns what has arrived after this time."""
        await asyncio.sleep(duration_s)
        return await self.take(len(self.messages))

    async def disconnect(self, reason=0, **properties):
        self.send(p.DISCONNECT, reason=reason, properties=properties)
        self.drop()
        await self.closing()

    async def closing(self):
        """Waits until the connection is closed, and returns the server's reason code or None."""
        with suppress(MqttFailure):
            await self.until(lambda: False)
        return None if self.farewell is None else self.farewell.reason

    async def until(self, condition):
        """Raises MqttFailure if the connection closes first."""
        async with asyncio.timeout(_PATIENCE_S):
            while not condition():
                if self.is_closed:
                    raise MqttFailure(self.farewell)
                self._changed.clear()
                await self._changed.wait()

    def incoming(self, data):
        self._buffer += data
        while (packet := p.take_packet(self._buffer, self.version)) is not None:
            self.packets.append(packet)
            (self.messages if packet.kind == p.PUBLISH else self._unanswered).append(packet)
            if packet.kind == p.DISCONNECT:
                self.farewell = packet
            elif self.auto_ack and packet.kind == p.PUBLISH:
                self.ack(packet)
            elif self.auto_ack and packet.kind == p.PUBREL:
                self.send(p.PUBCOMP, packet.packet_id)
        self._changed.set()

    def lost(self):
        super().lost()
        self._changed.set()
