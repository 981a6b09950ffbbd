"""Checks the entries that the commands of several queues share."""

import asyncio

import pytest

from cluster.api import ProposalLost
from cluster.raft.messages import Heartbeat
from node.partition.commands import ExpireProducers, ProducersExpired
from node.protocols.amqp import methods as m
from node.store.metadata.shared import apply
from node.store.replica import codec
from node.store.replica.shared_entries import decode_entry
from tests.simulation.message_cost.clients import Amqp
from tests.simulation.message_cost.shapes import with_fixed_delays
from tests.simulation.shared.harness import checkpoint, restart_all, salvage


@pytest.fixture(autouse=True)
def one_group(monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)


async def publishers(cluster, names, arguments=None):
    """Returns a channel for each new queue, which holds one message."""
    channels = {}
    for name in names:
        channel = channels[name] = await cluster.channel(1)
        await channel.declare(name, arguments or {}, durable=True)
        await channel.call(m.ConfirmSelect())
    await publish_together(channels, dict.fromkeys(names, b"first"))
    return channels


async def publish_together(channels, bodies):
    """Returns whether each message was confirmed."""
    for name, body in bodies.items():
        channels[name].events.clear()
        channels[name].publish(name, body)
    for channel in channels.values():
        await channel.until(lambda channel=channel: channel.events)
    return [isinstance(channel.events[-1], m.BasicAck) for channel in channels.values()]


def commands_per_entry(raft, after):
    entries = raft.log.entries(after + 1, raft.last_index, 1 << 20)
    return [len(decode_entry(entry).commands) for entry in entries]


async def stored(cluster, name):
    channel = await cluster.channel(1)
    count = await channel.count(name)
    await channel.consume(name)
    return [message.body for message in await channel.take(count)]


@with_fixed_delays
async def test_a_refusal_or_a_large_body_does_not_affect_other_queues(cluster):
    channels = await publishers(
        cluster, ["full"], {"x-max-length": 1, "x-overflow": "reject-publish"}
    )
    channels |= await publishers(cluster, ["a", "b", "large", "c", "d"])
    raft = cluster.leader(Amqp(cluster, "a").group_id).raft
    before = raft.last_index
    bodies = {name: name.encode() for name in channels} | {"large": bytes(5_000)}
    assert await publish_together(channels, bodies) == [False] + [True] * 5
    assert commands_per_entry(raft, before) == [2, 1, 2]
    await restart_all(cluster)
    assert await stored(cluster, "full") == [b"first"]
    for name in list(bodies)[1:]:
        assert await stored(cluster, name) == [b"first", bodies[name]]


@with_fixed_delays(nodes=1)
async def test_salvage_reads_a_merged_entry(cluster):
    channels = await publishers(cluster, "abc")
    await checkpoint(cluster)
    raft = cluster.leader(Amqp(cluster, "a").group_id).raft
    before = raft.last_index
    await publish_together(channels, {name: name.encode() for name in channels})
    assert commands_per_entry(raft, before) == [3]
    await salvage(cluster)
    for name in channels:
        assert await stored(cluster, name) == [b"first", name.encode()]


@pytest.mark.parametrize("is_handed_over", [False, True])
@with_fixed_delays
async def test_leadership_ends_before_commands_are_merged(cluster, *, is_handed_over):
    await publishers(cluster, "a")
    local = cluster.leader(Amqp(cluster, "a").group_id)
    raft = local.raft
    command = codec.encode(ExpireProducers(local.store.stamp(), producer_ids=(), idle_ms=1))
    proposals = [local.group.propose(command) for _ in range(2)]
    other = next(one for one in raft.configuration.voters if one != raft.replica_id)
    if is_handed_over:
        raft.transfer_leadership(other)
    else:
        raft.step(Heartbeat(other, raft.replica_id, raft.term + 1, 0, 0, False))
    results = await asyncio.gather(*proposals, return_exceptions=True)
    expected = ProducersExpired if is_handed_over else ProposalLost
    assert list(map(type, results)) == [expected] * 2
