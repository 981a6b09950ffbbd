"""Lets the other team use MQTT topics and Redis channels, and records what the user sends there.

Both are called channels here. A Redis channel has slashes like an MQTT topic, so they share names.
"""

from quorumq.v1 import mqtt_pb2
from tests.simulation.api.secured import root
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.redis.harness import WireClient
from tests.simulation.rights.names import EXISTING, HIDDEN

MQTT, REDIS = "mqtt-topic:default/", "redis-channel:default/"
LENT = {MQTT: f"{MQTT}lent/#", REDIS: f"{REDIS}lent/*"}
# Each kind has its own markers, so that a right on one cannot excuse a leak in the other.
LENT_MARKERS = {
    (prefix, f"lent/{region}"): f"{prefix[:5]}{region}".upper().encode()
    for prefix in LENT
    for region in ("eu", "us")
}
_FOREIGN = [f"bill/{word}/log" for word in (EXISTING, HIDDEN)]


class ChannelUsers:
    """`heard` has the prefix and the name of each channel on which the user has published."""

    def __init__(self, world):
        self._world, self._node = world, world.cluster.nodes[1]
        self._heard = []

    async def build(self):
        mapping = {"topic_filter": "lent/requests", "topic": "lent.requests"}
        request = mqtt_pb2.SetMqttMappingRequest(
            mapping={**mapping, "direction": mqtt_pb2.MQTT_DIRECTION_IN}
        )
        await self._world.manage.mqtt_admin.set_mqtt_mapping(request, root())
        self._mqtt = await self._connect(f"bill.{EXISTING}.online")
        await self._mqtt.subscribe("#", 0, no_local=True)
        for word in (EXISTING, HIDDEN):
            offline = await self._connect(f"bill.{word}", session_expiry=3_600)
            for start in ("", "$share/g/"):
                await offline.subscribe(f"{start}bill/{word}/jobs")
            await offline.disconnect()
            await self._mqtt.publish(f"bill/{word}/jobs", b"SECRET")
            await self._mqtt.publish(f"bill/{word}/log", b"SECRET", retain=True)
        self._redis, self._listener = (
            WireClient(self._node.redis, ("10.0.0.2", n)) for n in (2, 3)
        )
        for client in (self._redis, self._listener):
            await client.call("AUTH", self._world.tokens[HIDDEN].secret)
        await self._listener.call("PSUBSCRIBE", "*")
        for name in _FOREIGN:
            await self._listener.pipeline(["SUBSCRIBE", name], ["SSUBSCRIBE", name])

    async def _connect(self, client_id, **options):
        client = MqttClient(self._node.mqtt, ("10.0.0.2", 1))
        password = self._world.tokens[HIDDEN].secret
        await client.open(client_id, user=":token", password=password, **options)
        return client

    async def publish(self, prefix, name, value):
        if prefix == MQTT:
            await self._mqtt.publish(name, value, retain=name.startswith("lent/"))
        else:
            await self._redis.pipeline(["PUBLISH", name, value], ["SPUBLISH", name, value])

    async def broadcast(self, prefix):
        """Sends what the user may never receive, and what it may receive at times."""
        for name in _FOREIGN:
            await self.publish(prefix, name, b"SECRET")
        for name in ("lent/eu", "lent/us"):
            await self.publish(prefix, name, LENT_MARKERS[prefix, name])

    @property
    def heard(self):
        pushes, self._mqtt.messages = self._mqtt.messages, []
        self._heard += [(MQTT, one.topic) for one in pushes]
        pushes = self._listener.pushes()
        self._heard += [(REDIS, one[-2].decode()) for one in pushes if one[-1] == b"own"]
        return self._heard

    @property
    def is_connected(self):
        return not (self._mqtt.is_closed or self._listener.is_closed)

    async def has_retained_messages(self):
        request = mqtt_pb2.ListRetainedMessagesRequest(topic_filter="bill/#")
        found = await self._world.manage.mqtt_admin.list_retained_messages(request, root())
        return [(one.topic, one.payload) for one in found.messages] == [
            (name, b"SECRET") for name in _FOREIGN
        ]
