"""Runs the MQTT devices of the fault tests beside the other traffic, and applies their checker."""

import asyncio
import itertools
from functools import partial

from jepsen.checkers.findings import Findings
from jepsen.clients.mqtt_devices import MqttDevices
from node.messaging.mqtt.owners.lease import LEASE_S
from node.store.metadata.topics.model import MQTT_OWNERS_TOPIC
from tests.simulation.sockets import ClientTransport
from tests.simulation.whole.ledger import now

_QUEUES = ("default/mqtt-session-subscriber", "default/mqtt-session-offline", "default/mqtt-share")


class Surroundings:
    def __init__(self, world, random):
        self.login = {}
        self.new_process = itertools.count().__next__
        self._world, self._random = world, random
        self._ports = itertools.count(1)

    @property
    def is_running(self):
        return self._world.is_running

    async def open(self, link):
        server = (await self._world.some_node(self._random)).mqtt
        link.socket = ClientTransport(server, ("10.0.0.9", 40_000 + next(self._ports)), link)

    def write(self, _process, kind, function, _value, _error):
        if kind != "invoke":
            self._world.facts[f"{function}: {kind}"] += 1


def prepare(world, random):
    if "mqtt" in world.required or (not world.focus and random.random() > 0.85):
        world.before_traffic.append(partial(_set_up, world, random))


async def _set_up(world, random):
    if world.changes_site:  # The devices do not follow a promotion.
        return
    around, life_s = Surroundings(world, random), random.choice([0.7, 3.0])
    world.mqtt_devices = MqttDevices(around, random, life_s=life_s, pause_s=0.7)
    world.after_traffic.append(partial(_judge, world))
    await world.mqtt_devices.set_up()
    if world.focus and world.has_faults and world.upgraded.is_set():
        world.disturb = partial(_disturb, world, random)


async def operate(world, _random):
    if (devices := world.mqtt_devices) is not None:
        await devices.run()
        names = world.cluster.topic_names()
        world.acted_on("mqtt", *(name for name in names if name.startswith(_QUEUES)))


async def _disturb(world, random):
    """Also aims at the coordinators of client ids, and lets a fault outlast their leases."""
    cluster, faults = world.cluster, world.cluster.faults
    faults.group_ids += cluster.brokers()[0].catalog.internal_topic(MQTT_OWNERS_TOPIC).group_ids
    if len(cluster.nodes) > 1 and random.random() < 0.4:
        await asyncio.sleep(1)
        world.facts["mqtt: a node is cut off beyond its leases"] += 1
        cluster.network.isolate(random.choice(list(cluster.nodes)), cluster.nodes)
        await asyncio.sleep(LEASE_S + 2)
    else:
        await faults.storm(world.ends_at - now() - 0.7)
    await faults.calm()


async def _judge(world):
    findings = Findings()
    await world.mqtt_devices.drain()
    world.mqtt_devices.checker.finish(findings)
    world.violations += [(f"mqtt: {one.kind}", one.text) for one in findings.examples]
    for doubt in findings.doubts:
        if "not drained" in doubt or not world.has_faults:
            world.violations.append(("mqtt: no progress", doubt))
