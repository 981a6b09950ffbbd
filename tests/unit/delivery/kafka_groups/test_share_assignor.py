"""Checks how a share group's partitions are spread over members that come and go."""

from collections import Counter
from random import Random

import pytest

from node.delivery.kafka_groups.assignors import Subscriber, TopicRef, TopicShape
from node.delivery.kafka_groups.share_group import assign_shared

JOBS = TopicRef("default/jobs", "1")


def assigned(members, partitions, previous):
    subscribers = [Subscriber(m, (True, m), (JOBS.name,), previous.get(m, {})) for m in members]
    steps = assign_shared(subscribers, {JOBS.name: TopicShape(JOBS, partitions)})
    while True:
        try:
            next(steps)
        except StopIteration as done:
            return done.value


@pytest.mark.parametrize("seed", range(5))
def test_every_member_reads_and_every_partition_has_equally_many_readers(seed):
    random, targets, partitions = Random(seed), {}, 1
    for _ in range(60):
        members = [str(n) for n in random.sample(range(30), random.randint(1, 30))]
        partitions += random.random() < 0.2
        targets = assigned(members, partitions, targets)
        readers = Counter(n for member in members for n in targets[member][JOBS])
        assert readers == dict.fromkeys(range(partitions), -(-len(members) // partitions))
        # A new coordinator derives the targets from these, and must not move anything.
        assert assigned(members, partitions, targets) == targets


def test_a_new_member_changes_the_partitions_of_one_other_member_at_most():
    members = [str(n) for n in range(101)]
    before = assigned(members, 8, {})
    after = assigned([*members, "new"], 8, before)
    assert sum(after[member] != before[member] for member in members) <= 1
