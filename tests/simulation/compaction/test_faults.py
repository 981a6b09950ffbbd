"""Compacts while nodes crash, lose their disks or have damaged data."""

from __future__ import annotations

import asyncio

import pytest

from node.store.replica import compaction_pass
from quorumq import methods
from quorumq.errors import QuorumqError
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.compaction.harness import CompactedTopic, merged, with_compaction
from tests.simulation.consuming_harness import create_queue, settlement
from tests.simulation.damage import damage_entry, entry_of
from tests.simulation.reading_harness import leading_node


async def check_snapshot(topic: CompactedTopic, node_id: int) -> None:
    """Whatever was removed so far, a complete read yields the latest value of every key."""
    found = await topic.read(node_id)
    assert all(topic.written[offset] == record for offset, record in found.items())
    state = {record.key: offset for offset, record in found.items()}
    live = {offset for offset in state.values() if found[offset].HasField("value")}
    assert live == {n for n, record in topic.latest().items() if record.HasField("value")}


def compaction_state(local) -> tuple:
    machine = local.store.machine
    return machine.compacted.bits(0, machine.next_offset), machine.compacted.above(0)


def stored_bytes(log) -> int:
    """Reads the entries, because `log_bytes` is only an estimate after a restart."""
    return sum(entry.size for entry in map(log.entry, range(1, log.last_index + 1)) if entry)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(8))
def test_replicas_agree_after_crashes_and_catch_ups(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(topic: CompactedTopic) -> None:
        cluster, random = topic.cluster, topic.cluster.random
        for step in range(6):
            await topic.write_randomly(15, keys=20)
            await asyncio.sleep(random.uniform(0, 0.6))
            node = random.choice(list(cluster.nodes.values()))
            await node.crash(wipe=step == 5)
            await topic.write_randomly(random.choice([1, 30]), keys=20)
            await asyncio.sleep(random.uniform(0, 2))
            node.start()
            await check_snapshot(
                topic, random.choice([n for n in cluster.nodes if n != node.node_id])
            )
        await topic.becomes(topic.latest(tombstones=False))
        await topic.is_reclaimed()
        replicas = cluster.replicas(topic.group_id)
        assert len({compaction_state(local) for local in replicas}) == 1
        written_bytes = sum(record.ByteSize() for record in topic.written)
        await cluster.until(
            lambda: all(stored_bytes(local.log) < written_bytes // 3 for local in replicas),
            "short logs",
        )
        for node in cluster.nodes.values():
            await node.crash()
        for node in cluster.nodes.values():
            node.start()
        await topic.becomes(topic.latest(tombstones=False))

    monkeypatch.setattr(compaction_pass, "KEYS_MAX", 25)
    with_compaction.run(scenario, seed=seed, tombstone_retention_ms=1_000)


async def work_off(topic: CompactedTopic, acked: set[int]) -> None:
    """Pulls from the queue for ever. It acknowledges most leases and lets the others expire."""
    cluster, random = topic.cluster, topic.cluster.random
    pull = pb.PullRequest(topic="t", subscription="q", max_records=30, wait_ms=200, lease_ms=1_000)
    while True:
        node_id = random.choice([node.node_id for node in cluster.nodes.values() if node.is_up])
        pull.request_id = str(random.random())
        try:
            leases = (await ask(cluster, node_id, methods.PULL, pull)).deliveries
            leases = [lease for lease in leases if random.random() < 0.8]
            acked.update(merged(leases))
            ack = pb.AckRequest(topic="t", subscription="q", settlements=map(settlement, leases))
            if leases:
                await ask(cluster, node_id, methods.ACK, ack)
        except QuorumqError:
            await asyncio.sleep(0.1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(4))
@with_compaction
async def test_a_queue_receives_every_record_while_nodes_crash(topic: CompactedTopic, *, seed: int):
    cluster, acked = topic.cluster, set[int]()
    await create_queue(cluster, ordered_by_key=seed % 2 == 1, failed_attempts_max=0)
    worker = asyncio.get_running_loop().create_task(work_off(topic, acked))
    for _ in range(4):
        await topic.write_randomly(10, keys=30)
        await asyncio.sleep(cluster.random.uniform(0, 1.5))
        assert set(range(topic.end)) - set(await topic.read()) <= acked
        node = leading_node(cluster)
        await node.crash()
        await topic.write_randomly(10, keys=30)
        node.start()
        await cluster.until(lambda: len(cluster.replicas(topic.group_id)) == 3, "a restart")
    await cluster.until(lambda: len(acked) == topic.end, "all records")
    await topic.becomes(topic.latest())
    worker.cancel()
    await asyncio.wait([worker])


@with_compaction
async def test_a_damaged_rewritten_entry_is_repaired(topic: CompactedTopic) -> None:
    await topic.write_keys("a" * 50 + "bab")
    await topic.write_randomly(60, keys=3)
    await topic.becomes(topic.latest())
    await topic.is_reclaimed()
    node = topic.cluster.nodes[2]
    await damage_entry(node, topic.group_id, entry_of(node, topic.group_id, 52))
    await topic.becomes(topic.latest())
    store = node.broker.replicas.get(topic.group_id).store
    assert len(store.batch(store.find(52))) < 50
