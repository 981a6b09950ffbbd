"""The rule from key to partition, by the vectors that every client is tested with."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorumq.partitioner import full_slot_map, kafka_partition_of, partition_of
from tests.conformance.delivery_backends import with_backend

FILE = json.loads(
    (Path(__file__).resolve().parents[3] / "proto/quorumq/v1/partitioner.json").read_text()
)
VECTORS = FILE["vectors"]


def test_a_producer_can_choose_the_partitions_of_kafka():
    expected = {}
    for vector in FILE["kafka_vectors"]:
        key = bytes.fromhex(vector["key_hex"])
        assert kafka_partition_of(key, vector["partitions"]) == vector["partition"]
        expected |= {key: vector["partition"]} if vector["partitions"] == 7 else {}

    async def scenario(backend):
        async with await backend.connect() as client:
            await client.admin.create_topic("t", partitions=7)
            async with client.producer("t", kafka_key_hash=True) as producer:
                for more in {}, {"headers": {"a": "b"}}, {"dedup_id": "id"}:
                    sent = {key: producer.send(b"", key=key, **more) for key in expected}
                    assert {key: (await one).partition for key, one in sent.items()} == expected

    with_backend.run(scenario, nodes=1)


def test_the_vectors() -> None:
    assert len(VECTORS) > 50
    for vector in VECTORS:
        key = bytes.fromhex(vector["key_hex"])
        slots, partitions = vector["hash_slots"], vector["partitions"]
        assert partition_of(key, range(slots)) == vector["slot"], vector
        slot_map = full_slot_map([], hash_slots=slots, partitions=partitions)
        assert partition_of(key, slot_map) == vector["partition"], vector


def test_a_slot_map_of_a_topic_that_was_split() -> None:
    slot_map = full_slot_map([0, 1, 2, 1], hash_slots=4, partitions=3)
    assert slot_map == [0, 1, 2, 1]
    assert partition_of(b"a", slot_map) == slot_map[partition_of(b"a", range(4))]


@pytest.mark.parametrize("slot_map", [[0, 1], [0, 1, 2, 3]])
def test_a_slot_map_that_contradicts_its_topic(slot_map: list[int]) -> None:
    with pytest.raises(ValueError, match="slot map"):
        full_slot_map(slot_map, hash_slots=4, partitions=3)
