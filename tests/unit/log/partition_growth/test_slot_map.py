"""Tests the slot map of a growing topic."""

import zlib
from collections import Counter
from itertools import pairwise

import pytest

from node.store.metadata.topics.growth import grown, is_growth_history
from node.store.metadata.topics.model import Topic, TopicGrowth


def topics_along(counts):
    topic = Topic(
        number=1,
        topic_id="t1-x",
        name="default/t",
        partitions=counts[0],
        replication_factor=1,
        settings=b"",
        settings_version=1,
        created_at_ms=0,
        group_ids=(),
    )
    yield topic
    for before, after in pairwise(counts):
        growth = TopicGrowth(partitions=after, boundary_offsets=(0,) * before, next_subscription=1)
        yield (topic := grown(topic, growth))


@pytest.mark.longer
@pytest.mark.parametrize("counts", [range(1, 40), (1, 1000), (3, 3, 7, 100), (999, 1000)], ids=str)
def test_slots_move_only_to_added_partitions_and_are_shared_evenly(counts):
    for old, new in pairwise(topics_along(counts)):
        owners = [new.partition_of_slot(slot) for slot in range(new.hash_slots)]
        assert new.hash_slots % old.hash_slots == 0
        assert new.hash_slots <= 64_000
        for slot, owner in enumerate(owners):
            assert owner >= old.partitions or owner == old.partition_of_slot(slot % old.hash_slots)
        shares = Counter(owners)
        assert len(shares) == new.partitions
        assert 32 <= min(shares.values()) >= max(shares.values()) - 1


def test_the_map_never_changes_because_logs_and_backups_reproduce_it():
    *_, topic = topics_along((2, 3, 10))
    assert (topic.hash_slots, zlib.crc32(topic.slot_map)) == (512, 3562846036)


def test_a_history_must_lead_to_the_partition_count():
    *_, topic = topics_along((2, 3, 3, 10))
    assert is_growth_history(topic.growths, 10)
    assert not is_growth_history(topic.growths, 11)
    assert not is_growth_history(topic.growths[::-1], 3)
