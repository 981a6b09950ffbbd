"""Kills a node at each step of the exchanges between two persistent sessions.

A step is a packet of either client, or a proposal of any partition that takes part.
"""

import asyncio
import itertools

import pytest

from cluster.group import Group
from cluster.tasks import TaskGroup
from node.partition.commands import (
    Append,
    ChangeMqttSession,
    Coordinate,
    EndTransaction,
    StageInputs,
)
from node.store.replica import codec
from node.store.replica.instance_group import InstanceGroup
from tests.simulation.mqtt.device import Device, group_of, state_of
from tests.simulation.mqtt.harness import with_mqtt
from tests.tiers import tiered

_STEPS = Append, ChangeMqttSession, StageInputs, EndTransaction


class Killer:
    """Counts the steps of a round, and kills its victim's node at one of them."""

    def __init__(self, cluster, tasks, victim, publisher, subscriber):
        self.killed_at = []
        self.dying = None
        self._cluster, self._tasks, self._victim = cluster, tasks, victim
        self._devices = {"publisher": publisher, "subscriber": subscriber}
        self._steps_left = 0
        publisher.on_step = subscriber.on_step = self._packet

    def watch_proposals(self, monkeypatch):
        def watch(kind, commands):
            def propose(group, data, command=None, **options):
                future = original(group, data, command, **options)
                decoded = codec.decode(data) if kind is InstanceGroup else command
                if isinstance(decoded, commands):
                    self._step(type(decoded).__name__, self._node_leading(group.group_id))
                return future

            original = kind.propose
            monkeypatch.setattr(kind, "propose", propose)

        watch(InstanceGroup, _STEPS)
        watch(Group, Coordinate)

    async def arm(self, step):
        """The leader dies alone. A client's node may take a leader with it."""
        devices, random = self._devices.values(), self._cluster.random
        leaders = {self._leader_of(device) for device in devices}
        spare = sorted(self._cluster.nodes.keys() - leaders)
        for device in devices:
            await device.move_to(spare[0] if "leader" in self._victim else random.randint(1, 3))
        self._steps_left, self.dying = step + 1, None

    def disarm(self):
        self._steps_left = 0

    def _node_leading(self, group_id):
        brokers = self._cluster.brokers()
        return next((one.router.node_id for one in brokers if one.router.led_here(group_id)), 0)

    def _leader_of(self, device):
        return self._node_leading(group_of(self._cluster, device.client_id))

    def _packet(self, device, name):
        if self._steps_left == 0:
            return False
        node_id = self._step(f"{device.client_id} {name}", self._leader_of(device))
        is_dead = node_id == device.node_id and self._victim != "isolated leader"
        return is_dead and name.startswith("receives")

    def _step(self, name, leader):
        if self._steps_left:
            self._steps_left -= 1
            if not self._steps_left:
                victim = self._devices.get(self._victim)
                node_id = leader if victim is None else victim.node_id
                self.killed_at.append(name)
                self.dying = self._tasks.start(self._kill(node_id), name="kill")
                return node_id
        return 0

    async def _kill(self, node_id):
        """The delay decides whether the step's packet or entry has left the node."""
        node, random = self._cluster.nodes[node_id], self._cluster.random
        await asyncio.sleep(
            random.choice((0, 0, random.uniform(0, 0.002), random.uniform(0, 0.006)))
        )
        if self._victim == "isolated leader":
            self._cluster.network.isolate(node_id, self._cluster.nodes)
            await asyncio.sleep(2.5)
            self._cluster.network.heal()
            return
        await node.crash()
        await asyncio.sleep(random.choice((0.2, 0.2, 2.5)))
        node.start()
        await self._cluster.until(
            lambda: node.mqtt and node.broker.router.is_catalog_current, "a restarted node"
        )


async def _exchange(cluster, publisher, subscriber, payloads, qos):
    def is_complete():
        if (
            publisher.unfinished
            or subscriber.unreleased
            or payloads[-1] not in subscriber.delivered
        ):
            return False
        groups = [group_of(cluster, one.client_id) for one in (publisher, subscriber)]
        if not (publisher.client and subscriber.client and all(map(cluster.leader, groups))):
            return False
        sent, received = state_of(cluster, "publisher"), state_of(cluster, "subscriber")
        (queue,) = (machine := cluster.leader(groups[1]).store.machine).queues
        is_open = sent.received or sent.staged or received.held or received.released
        return not is_open and queue.done_below == machine.next_offset

    for payload in payloads:
        publisher.publish("t", payload, qos)
    await cluster.until(is_complete, "complete exchanges", within_s=90)


_VICTIMS = "publisher", "subscriber", "leader", "isolated leader"
# CI samples the steps.
_CASES = [(2, "publisher", 2, 9), (2, "leader", 4, 13)]
_CASES += [(qos, victim, 0, 1) for qos in (1, 2) for victim in _VICTIMS]


@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.parametrize(("qos", "victim", "first", "stride"), tiered(_CASES, quick=0, longer=2))
def test_no_kill_loses_repeats_or_reorders_a_message(monkeypatch, qos, victim, first, stride, seed):
    """Only QoS 1 may repeat one."""

    async def scenario(cluster):
        publisher = Device(cluster, "publisher", version=4 + seed % 2)
        subscriber = Device(cluster, "subscriber", version=5 - seed % 2)
        async with TaskGroup("devices") as tasks:
            for device in (publisher, subscriber):
                tasks.start(device.run(), name=device.client_id)
            await cluster.until(lambda: publisher.client and subscriber.client, "two connections")
            await subscriber.client.subscribe("t", 2)
            await _exchange(cluster, publisher, subscriber, sent := [b"first"], qos)
            killer = Killer(cluster, tasks, victim, publisher, subscriber)
            killer.watch_proposals(monkeypatch)
            for step in itertools.count(first, stride):
                await killer.arm(step)
                sent += (payloads := [b"%d-%d" % (step, n) for n in range(2)])
                await _exchange(cluster, publisher, subscriber, payloads, qos)
                killer.disarm()
                delivered = subscriber.delivered
                assert (delivered if qos == 2 else [*dict.fromkeys(delivered)]) == sent, step
                if killer.dying is None:
                    break
                await killer.dying
                await _exchange(cluster, publisher, subscriber, [last := b"%d" % step], qos)
                sent.append(last)
            tasks.cancel()
        return killer.killed_at

    killed_at = with_mqtt.run(scenario, seed=seed, nodes=3)
    assert len(killed_at) >= ((8, 20)[qos - 1] - first) // stride, killed_at
