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
    """Leases keep members from reading the same record, so no partition has to be revoked."""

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
        yield 1 + len(member.topics) // 4
    divided = {name: one for name, one in topics.items() if len(readers[name]) <= one.partitions}
    uniform = yield from assign_uniform(subscribers, divided)
    result: dict[str, dict[TopicRef, frozenset[int]]] = {k: dict(v) for k, v in uniform.items()}
    for name, members in readers.items():
        if name not in divided:
            for member_id, numbers in _share(topics[name], members).items():
                result[member_id][topics[name].ref] = frozenset(numbers)
            yield 4 * len(members)
    return dict(result)


def _share(topic: TopicShape, members: Sequence[Subscriber]) -> dict[str, set[int]]:
    """Gives each member a partition, and each partition the same number of members. Members keep
    their partitions where that is possible."""
    wanted = -(-len(members) // topic.partitions)
    counts = [0] * topic.partitions
    given: dict[str, set[int]] = {member.member_id: set() for member in members}

    def give(member_id: str, number: int) -> None:
        given[member_id].add(number)
        counts[number] += 1

    def keep_one(member: Subscriber) -> None:
        previous = member.previous.get(topic.ref, frozenset()) - given[member.member_id]
        vacant = [n for n in previous if n < len(counts) and counts[n] < wanted]
        if vacant:
            give(member.member_id, min(vacant, key=lambda n: (counts[n], n)))

    for member in members:
        keep_one(member)
    emptiest = sorted((count, number) for number, count in enumerate(counts))
    for member_id in [key for key, numbers in given.items() if not numbers]:
        give(member_id, number := emptiest[0][1])
        heapq.heapreplace(emptiest, (counts[number], number))
    for member in members:
        keep_one(member)
    turns = cycle(sorted(given, key=lambda key: len(given[key])))
    for number, count in enumerate(counts):
        for member_id in islice((key for key in turns if number not in given[key]), wanted - count):
            give(member_id, number)
    return given
