"""Compacts while nodes crash, lose their disks or have damaged data."""

from __future__ import annotations

import asyncio

import pytest

from node.replica import compaction_pass
from tests.simulation.compaction.harness import CompactedTopic, play
from tests.simulation.damage import damage_entry, entry_of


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


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.longer) for seed in range(2, 8))]
)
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
            lambda: all(local.log.log_bytes < written_bytes // 3 for local in replicas),
            "short logs",
        )
        for node in cluster.nodes.values():
            await node.crash()
        for node in cluster.nodes.values():
            node.start()
        await topic.becomes(topic.latest(tombstones=False))

    monkeypatch.setattr(compaction_pass, "KEYS_MAX", 25)
    play(scenario, seed=seed, tombstone_retention_ms=1_000)


def test_a_damaged_rewritten_entry_is_repaired() -> None:
    async def scenario(topic: CompactedTopic) -> None:
        await topic.write_keys("a" * 50 + "bab")
        await topic.write_randomly(60, keys=3)
        await topic.becomes(topic.latest())
        await topic.is_reclaimed()
        node = topic.cluster.nodes[2]
        await damage_entry(node, topic.group_id, entry_of(node, topic.group_id, 52))
        await topic.becomes(topic.latest())
        store = node.broker.replicas.get(topic.group_id).store
        assert len(store.batch(store.find(52))) < 50

    play(scenario)
