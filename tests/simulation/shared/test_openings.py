"""Checks that new queues, sessions and streams work before any replica has built their machines."""

import asyncio

import pytest

from cluster.api import Transferring
from cluster.features import SERVED_VERSION_MIN
from node.partition.commands import SetMachineVersion
from node.protocols.amqp import methods as m
from node.store.metadata.shared import apply
from node.store.replica.instance import InstanceStore
from node.store.shared import openings, reconciler
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.policies.harness import set_policy
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.admin import topic_of
from tests.simulation.shared.harness import lead_on, restart_all, shared_replicas, until_parked


@pytest.fixture(autouse=True)
def one_group(monkeypatch, small_limits):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)


def shared_group(cluster):
    return cluster.brokers()[0].catalog.shared_groups().group_ids[0]


@pytest.mark.longer
@with_amqp
async def test_queues_are_built_when_they_are_consumed(cluster, *, built):
    declared = {
        "plain": {},
        "limited": {"x-max-length": 5, "x-message-ttl": 60_000},
        "expiring": {"x-expires": 60_000},
    }
    channel = await cluster.channel(2)
    await channel.call(m.ConfirmSelect())
    await channel.declare("first")  # It creates the group, and waits for its leader.
    await until_parked(cluster)
    built.clear()
    for name, arguments in declared.items():
        assert (await channel.declare(name, arguments)).message_count == 0
        channel.publish(name, name.encode())
        await channel.take(kind=m.BasicAck)
    await asyncio.sleep(1)
    assert not built
    assert [(await channel.get(name)).body.decode() for name in declared] == list(declared)
    assert len(built) == len(declared)


@pytest.mark.longer
@with_redis
async def test_streams_are_built_when_they_are_read(cluster, *, built):
    client = cluster.connect(2)
    await client.call("XADD", "plain", "5-1", "f", "v")
    await client.call("XADD", "capped", "MAXLEN", 10, "5-1", "f", "v")
    await asyncio.sleep(1)
    assert not built
    await restart_all(cluster)
    for key in ("plain", "capped"):
        assert await cluster.connect().call("XRANGE", key, "-", "+") == [[b"5-1", [b"f", b"v"]]]
    assert len(built) == 2


@with_mqtt(nodes=1)
async def test_a_session_is_built_for_its_first_delivery(cluster, *, built):
    online = await cluster.resume("online")
    offline = await cluster.resume("offline")
    await online.subscribe("online")
    await offline.subscribe("offline")
    await offline.disconnect()
    sender = await cluster.connect("sender")
    await asyncio.sleep(1)
    await sender.publish("offline", b"later", 1)
    await asyncio.sleep(1)
    assert not built
    await sender.publish("online", b"now", 1)
    assert [one.payload for one in await online.take()] == [b"now"]
    returned = await cluster.resume("offline")
    assert [one.payload for one in await returned.take()] == [b"later"]


@with_amqp
async def test_the_first_use_finds_the_queue_open(cluster, *, monkeypatch):
    monkeypatch.setattr(reconciler._Reconciler, "open_new", lambda _self: None)
    monkeypatch.setattr(reconciler, "_PAUSE_S", 100)
    channel = await cluster.channel(2)
    await channel.call(m.ConfirmSelect())
    await channel.declare("first")
    assert await channel.count("first") == 0
    await channel.declare("full", {"x-max-length": 0, "x-overflow": "reject-publish"})
    channel.publish("full", b"refused")
    await channel.take(kind=m.BasicNack)
    await channel.declare("consumed")
    async with asyncio.timeout(0.15):
        await channel.consume("consumed")
        channel.publish("consumed", b"body")
        assert [one.body for one in await channel.take()] == [b"body"]


@pytest.mark.longer
@with_amqp
async def test_an_unused_queue_expires_although_its_first_leader_cannot_open_it(
    cluster, *, monkeypatch, built
):
    def refuse(_host, _topics):
        raise Transferring("the leadership is moving")

    monkeypatch.setattr(openings, "_PARKED_EXPIRY_MS_MIN", 12_000)
    channel = await cluster.channel(1)
    await channel.declare("first")
    await lead_on(cluster, shared_group(cluster), 2)
    await asyncio.sleep(0.5)
    with monkeypatch.context() as patch:
        patch.setattr(cluster.nodes[2].broker.router.instances, "open", refuse)
        await channel.declare("s", {"x-expires": 12_000})
        await lead_on(cluster, shared_group(cluster), 3)
    await asyncio.sleep(8)
    assert topic_of(cluster).number not in built
    await asyncio.sleep(4)
    assert topic_of(cluster) is not None
    await cluster.until(lambda: topic_of(cluster) is None, "expiry", within_s=4)


@with_amqp(nodes=1)
async def test_a_later_policy_expires_a_queue_that_was_never_loaded(cluster):
    channel = await cluster.channel(1)
    for name in ("first", "s"):
        await channel.declare(name)
    await asyncio.sleep(1)
    await set_policy(cluster, idle_expiry_ms=1_000)
    await cluster.until(lambda: topic_of(cluster) is None, "expiry", within_s=5)


@with_redis
async def test_a_stream_and_its_first_entry_take_one_log_entry(cluster):
    client = cluster.connect(2)
    await client.call("XADD", "first", "*", "f", "v")  # It creates the group.
    await until_parked(cluster)
    await asyncio.sleep(1)
    host = cluster.leader(shared_group(cluster))
    index = host.group.last_index
    await client.call("XADD", "s", "*", "f", "v")
    await asyncio.sleep(1)
    assert host.group.last_index - index == 1
    for replica in shared_replicas(cluster):
        machine = replica.store.cache.machine_of(topic_of(cluster).number)
        assert (machine.machine_version, machine.next_offset) == (SERVED_VERSION_MIN, 1)
        assert not vars(machine).keys() & {"accounts", "origins", "positions", "queues"}


@pytest.mark.parametrize(
    "command", [("XADD", "s", "*", "f", "v"), ("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")]
)
@with_redis(nodes=1)
async def test_every_first_command_follows_the_opening(cluster, *, command, monkeypatch):
    def observed(store, entry, data, applied, batch):
        commands.append(type(applied))
        return apply_command(store, entry, data, applied, batch)

    commands = []
    apply_command = InstanceStore.apply_command
    monkeypatch.setattr(InstanceStore, "apply_command", observed)
    await cluster.connect().call("XADD", "first", "*", "f", "v")
    commands.clear()
    await cluster.connect().call(*command)
    assert commands[0] is SetMachineVersion
    assert commands.count(SetMachineVersion) == 1
