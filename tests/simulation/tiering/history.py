"""Moves records into tiny remote segments, and reads them through a cache of a single block."""

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest

from node.partition.commands import UNSTAMPED, Offload
from node.store.metadata.partition_router import propose
from node.store.replica import offloads
from node.store.tiering import cache
from quorumq.errors import QuorumqError
from tests.conformance.delivery_backends import with_client
from tests.simulation.cluster import SimCluster


def now():
    return asyncio.get_running_loop().time()


def value(number):
    return (b"%d" % number).ljust(200)


def numbers(records):
    return [int(getattr(one, "record", one).value) for one in records]


@contextmanager
def tiny_blocks():
    """A block has about three batches, and a segment three blocks."""
    with (
        patch.multiple(offloads, BLOCK_BYTES=800, SEGMENT_BYTES=2_500),
        patch.multiple(cache, _ROWS_KEPT_MIN=1, _COMMANDS_KEPT_MIN=1),
    ):
        yield


def tiered(kind=SimCluster, cache_bytes=1):
    """Returns a constructor of such clusters."""

    def create(random, **options):
        cluster = kind(random, remote_store=True, **options)
        cluster.options = replace(cluster.options, remote_cache_bytes=cache_bytes)
        return cluster

    return create


with_history = with_client(
    nodes=1, remote_store=True, broker={"remote_cache_bytes": 1}, patches=[tiny_blocks], until_s=900
)


def leader_of(cluster, topic="t", partition=0):
    known = cluster.brokers()[0].catalog.topic_by_name(f"default/{topic}")
    return cluster.leader(known.group_ids[partition])


async def offload(cluster, topic="t", partition=0):
    """Leaves only the last batch local."""
    await cluster.until(lambda: leader_of(cluster, topic, partition), "a leader")
    local = leader_of(cluster, topic, partition)
    while draft := offloads.due_segment(local.store, local_bytes=1, local_ms=0):
        while not draft.fill():
            pass
        segment, data = draft.finish(f"tests/{local.group_id}/{draft.base_offset:020}")
        await cluster.remote.put(segment.name, data)
        await propose(local, Offload(UNSTAMPED, segment))
    assert local.store.machine.local_offset > local.store.machine.first_offset


async def restart(cluster):
    """Empties all caches, and gives every queue a new leader."""
    for node in cluster.nodes.values():
        await node.stop()
        node.start()
        await cluster.until(lambda node=node: node.is_up, "the restarted node")


async def send(client, wanted, topic="t", **fields):
    """Stores a batch for each number. A field may be a function of the number."""
    for number in wanted:
        own = {name: one(number) if callable(one) else one for name, one in fields.items()}
        await client.send(topic, value(number), **own)


async def read(client, topic="t", **options):
    async with client.reader(topic, follow=False, **options) as reader:
        return [one async for one in reader]


async def drain(client, name="q", topic="t", outcome="ack", count=20, **options):
    """Returns the records in the order of their delivery, once none comes for three seconds."""
    received = []
    while pulled := await client.pull(topic, name, count, wait_ms=3_000, **options):
        received += pulled
        await client.settle([one.receipt for one in pulled], outcome)
    return received


async def refusal(call):
    with pytest.raises(QuorumqError) as raised:
        await call
    return raised.value.reason
