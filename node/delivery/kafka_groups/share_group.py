"""Implements the membership of a share group (KIP-932), whose partitions have several readers."""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from itertools import cycle, islice

from node.base.work.steps import Steps
from node.delivery.kafka_groups.assignors import (
    Assignment,
    Assignor,
    Subscriber,
    TopicRef,
    TopicShape,
    assign_uniform,
)
from node.delivery.kafka_groups.epoch_group import EpochGroup
from node.delivery.kafka_groups.model import GroupType


class ShareGroupMachine(EpochGroup):
    """A share group. Leases keep its members from reading the same record, so no partition has to
    be revoked."""

    group_type = GroupType.SHARE

    def assignor_name(self) -> str:
        return "simple"

    def assignor(self) -> Assignor:
        return assign_shared


def assign_shared(
    subscribers: Sequence[Subscriber], topics: Mapping[str, TopicShape]
) -> Steps[dict[str, Assignment]]:
    """Shares the partitions of a topic that has more readers than partitions, so that no member is
    idle. The other topics are divided as in a consumer group."""
    readers: dict[str, list[Subscriber]] = {name: [] for name in sorted(topics)}
    for member in sorted(subscribers, key=lambda one: one.order):
        for name in filter(readers.__contains__, member.topics):
            readers[name].append(member)
        yield
    divided = {
        name: topic for name, topic in topics.items() if len(readers[name]) <= topic.partitions
    }
    uniform = yield from assign_uniform(subscribers, divided)
    result: dict[str, dict[TopicRef, frozenset[int]]] = {k: dict(v) for k, v in uniform.items()}
    for name, members in readers.items():
        if name not in divided:
            for member_id, numbers in _share(topics[name], members).items():
                result[member_id][topics[name].ref] = frozenset(numbers)
            yield
    return dict(result)


def _share(topic: TopicShape, members: Sequence[Subscriber]) -> dict[str, set[int]]:
    """Gives each member a partition, and each partition the same number of members. Members keep
    their partitions where that is possible."""
    readers_per_partition = -(-len(members) // topic.partitions)  # rounded up
    reader_counts = [0] * topic.partitions
    assigned: dict[str, set[int]] = {member.member_id: set() for member in members}

    def give(member_id: str, partition: int) -> None:
        assigned[member_id].add(partition)
        reader_counts[partition] += 1

    def keep_one_previous(member: Subscriber) -> None:
        previous = member.previous.get(topic.ref, frozenset()) - assigned[member.member_id]
        vacant = [
            n for n in previous if n < topic.partitions and reader_counts[n] < readers_per_partition
        ]
        if vacant:
            give(member.member_id, min(vacant, key=lambda n: (reader_counts[n], n)))

    # Each member gets one partition: a previous one, or else the one with the fewest readers.
    for member in members:
        keep_one_previous(member)
    emptiest = sorted((count, partition) for partition, count in enumerate(reader_counts))
    for member_id in [key for key, partitions in assigned.items() if not partitions]:
        _, partition = emptiest[0]
        give(member_id, partition)
        heapq.heapreplace(emptiest, (reader_counts[partition], partition))

    # Partitions that still lack readers get previous ones, and then the members in rotation.
    for member in members:
        keep_one_previous(member)
    rotation = cycle(sorted(assigned, key=lambda key: len(assigned[key])))
    for partition, count in enumerate(reader_counts):
        candidates = (key for key in rotation if partition not in assigned[key])
        for member_id in islice(candidates, readers_per_partition - count):
            give(member_id, partition)
    return assigned
