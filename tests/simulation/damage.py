"""Bits that change on a simulated node's disk while it is down."""

from __future__ import annotations

import asyncio

from node.server.broker import Broker
from node.store.replica.local import LocalReplica
from node.store.storage import keys
from node.store.storage.log_meta import seal, unseal
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.reading_harness import group_of


def replica_of(node: SimNode, group_id: int) -> LocalReplica:
    assert node.broker is not None
    local = node.broker.replicas.get(group_id)
    assert local is not None, f"node {node.node_id} has no replica of group {group_id}"
    return local


async def all_stored(cluster: SimCluster, node: SimNode, count: int) -> None:
    """Until the node's replica of the first partition of topic t has so many records."""
    local = replica_of(node, group_of(cluster))
    await cluster.until(lambda: local.store.machine.next_offset == count, "all records")


def entry_of(node: SimNode, group_id: int, offset: int) -> int:
    """Index of the entry that holds the record. It lies below the log's tail: damage in the tail is
    found when the log is opened, and another scenario."""
    local = replica_of(node, group_id)
    row = local.store.find(offset)
    assert row is not None, f"record {offset} is not there"
    assert row.entry_index < local.log.first_index, f"record {offset} lies in the tail"
    return row.entry_index


async def damage_entry(node: SimNode, group_id: int, index: int) -> None:
    """Crash the node, flip a bit of the entry's body, start it again."""
    (key,) = _rows(node, group_id, index)
    await node.crash()
    node.engine.flip_bit(key, -1)
    node.start()


async def lose_entry(node: SimNode, group_id: int, index: int) -> None:
    (key,) = _rows(node, group_id, index)
    await node.crash()
    batch = node.engine.new_batch()
    batch.delete(key)
    node.engine.write(batch)
    await node.engine.sync()
    node.start()


def change_checkpoint_version(node: SimNode, group_id: int) -> None:
    """As if a version of quorumq that is not known here had written it: its rows are whole."""
    prefix = keys.group_key(group_id, keys.CHECKPOINT_SEGMENT)
    batch = node.engine.new_batch()
    for key, row in node.engine.scan(prefix, keys.prefix_end(prefix)):
        batch.put(key, seal(b"\xff" + unseal(row)[1:]))
    node.engine.write(batch)


def row_key(group_id: int, offset: int) -> bytes:
    """Of the record index, of a batch that begins at the offset."""
    return keys.group_key(group_id, keys.RECORD) + offset.to_bytes(8, "big")


def _rows(node: SimNode, group_id: int, index: int) -> list[bytes]:
    entries = keys.group_key(group_id, keys.ENTRY)
    rows = node.engine.scan(entries, keys.prefix_end(entries))
    return [key for key, _ in rows if key.endswith(index.to_bytes(8, "big"))]


def instance_of(broker: Broker, name: str) -> tuple[LocalReplica, int]:
    """Returns the replica of a shared topic's group, and the topic's number. It loads nothing."""
    topic = broker.catalog.topic_by_name(f"default/{name}")
    return broker.router.instances.host(topic.group_ids[0]), topic.number


def instance_keys(node: SimNode, name: str, kind: bytes = b"") -> list[bytes]:
    """Returns the engine's keys of a shared topic's pages of one kind, or of all."""
    host, number = instance_of(node.broker, name)
    prefix = host.store.key_prefix(number) + kind
    return [key for key, _ in node.engine.scan(prefix, keys.prefix_end(prefix))]


async def node_leading(cluster: SimCluster, name: str) -> SimNode:
    def leaders() -> list[SimNode]:
        hosts = ((node, instance_of(node.broker, name)[0]) for node in cluster.nodes.values())
        return [node for node, host in hosts if host and host.store.leadership.may_create]

    await cluster.until(leaders, "a leader")
    await asyncio.sleep(5)  # Leaderships return to their preferred nodes.
    return leaders()[0]
