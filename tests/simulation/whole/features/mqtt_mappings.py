"""Sends messages both ways through an MQTT mapping, and retains those that come in."""

import asyncio
import itertools
from contextlib import suppress

from jepsen.clients.mqtt_packets import FAILURE
from quorumq.errors import QuorumqError
from tests.simulation.mqtt.client import MqttClient, MqttFailure
from tests.simulation.mqtt.harness import NEVER_EXPIRES
from tests.simulation.schedules.harness import read

_TOPIC = "mapped"
_KEYS = "abcd"
_PERSISTENT = {"clean_start": False, "session_expiry": NEVER_EXPIRES}


def prepare_required(world, random):
    world.mapped_traffic = MappedTraffic(world, random)
    if world.upgraded.is_set():
        world.before_traffic.append(world.mapped_traffic.set_up)


async def operate_required(world, _random):
    if not world.upgraded.is_set():
        await world.upgraded.wait()
        await world.mapped_traffic.set_up()
    await world.mapped_traffic.run()


class MappedTraffic:
    """Values are rising numbers. The session `mapped-listener` is offline until the end."""

    def __init__(self, world, random):
        self._world, self._random = world, random
        self._numbers = itertools.count(1)
        self._acknowledged = []  # topics and values

    async def set_up(self):
        world, random = self._world, self._random
        placement = random.choice(["dedicated", "shared"])
        await world.client.admin.create_topic(_TOPIC, placement=placement)
        await world.client.mqtt.set_mapping("mapped/#", topic=_TOPIC, qos=2)
        listener = await self._connect("mapped-listener", **_PERSISTENT)
        await listener.subscribe("mapped/out/+", 2)
        await listener.disconnect()
        world.after_traffic.append(self._judge)

    async def run(self):
        await asyncio.gather(self._send_in(), self._send_out())

    async def _connect(self, client_id, **options):
        server = (await self._world.some_node(self._random)).mqtt
        client = MqttClient(server, ("10.0.0.8", 20_000 + next(self._numbers)))
        await client.open(client_id, **options)
        return client

    async def _send_in(self):
        """A message without an answer may be stored late, so each connection has its own topics."""
        while self._world.is_running:
            name = f"mapped-{next(self._numbers)}"
            with suppress(MqttFailure, TimeoutError):
                device = await self._connect(name)
                for _ in self._world.rounds(self._random):
                    topic = f"mapped/in/{name}/{self._random.choice('ab')}"
                    value, qos = b"%d" % next(self._numbers), self._random.choice([1, 2])
                    if await device.publish(topic, value, qos, retain=True) >= FAILURE:
                        break
                    self._acknowledged.append((topic, value))
                device.drop()
            await self._world.pause(self._random)

    async def _send_out(self):
        world, random = self._world, self._random
        while world.is_running:
            with world.tolerating(QuorumqError):
                for key in random.choices(_KEYS, k=3):
                    value = b"%d" % next(self._numbers)
                    await world.client.send(_TOPIC, value, key=f"mapped/out/{key}".encode())
                if random.random() < 0.1:
                    await world.client.admin.alter_topic(_TOPIC, partitions=3)
            await world.pause(random)

    async def _judge(self):
        world = self._world
        records = await read(world.client, _TOPIC)
        stored = [(one.key.decode(), one.value) for one in records]
        retained = await world.client.mqtt.list_retained("mapped/#")
        last = {one.topic: int(one.payload) for one in retained}
        for topic, value in self._acknowledged:
            if (count := stored.count((topic, value))) != 1:
                world.violations.append(("mqtt mapping", f"{topic} {value} is stored {count}x"))
            if last.get(topic, 0) < int(value):
                world.violations.append(("mqtt retained", f"{topic} is older than {value}"))
        # A key that has moved has its earlier records in the lower partition.
        records.sort(key=lambda one: (one.key, one.partition, one.offset))
        sent = [(one.key.decode(), one.value) for one in records if b"/out/" in one.key]
        listener = await self._connect("mapped-listener", **_PERSISTENT)
        with suppress(TimeoutError):
            await listener.until(lambda: len(listener.messages) >= len(sent))
        received = sorted(await listener.take_within(1), key=lambda one: one.topic)
        if (got := [(one.topic, one.payload) for one in received]) != sent:
            world.violations.append(("mqtt mapping", f"received {got} instead of {sent}"))
        await listener.disconnect()
        world.facts["mqtt: mapped in"] += len(self._acknowledged)
        world.facts["mqtt: mapped out"] += len(sent)
        if sent:
            world.acted_on("mqtt_mappings", _TOPIC)
