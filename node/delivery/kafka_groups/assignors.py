"""Kafka's server-side assignors, which decide which member of a group reads which partitions.

An assignor is a generator (`Steps`). It yields wherever the caller may let other tasks run, and
returns the assignments. Within an assignor, a member is an index into the sorted list of members,
and its load is its number of partitions.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from node.base.work.steps import Steps

# Members with different subscriptions may need several passes. Equal ones need a single pass.
_BALANCING_PASSES_MAX = 10


class TopicRef(NamedTuple):
    """A topic's full name, and the id that distinguishes it from a later topic of that name."""

    name: str
    topic_id: str


class TopicShape(NamedTuple):
    ref: TopicRef
    partitions: int


# No topic maps to an empty set, so equal assignments compare as equal.
Assignment = Mapping[TopicRef, frozenset[int]]


class Subscriber(NamedTuple):
    """A member, as an assignor sees it."""

    member_id: str
    order: tuple[bool, str]  # a sort key that survives the restart of a static member
    topics: tuple[str, ...]
    previous: Assignment


# Takes the members and the topics that exist, and returns the assignments by member id.
Assignor = Callable[[Sequence[Subscriber], Mapping[str, TopicShape]], Steps[dict[str, Assignment]]]

_Partition = tuple[int, TopicRef]  # The number comes first, so that sorting interleaves the topics.


@dataclass(slots=True)
class _Pool:
    """Topics with the same subscribers, among whom their partitions can move freely."""

    members: list[int]
    topics: list[TopicShape] = field(default_factory=list)
    owned: dict[int, list[_Partition]] = field(default_factory=dict)  # by member


def assign_range(
    subscribers: Sequence[Subscriber], topics: Mapping[str, TopicShape]
) -> Steps[dict[str, Assignment]]:
    """Divides each topic into consecutive ranges. Topics with the same subscribers and as many
    partitions are divided alike, so that a member can join their records by key."""
    members = sorted(subscribers, key=lambda member: member.order)
    result: list[dict[TopicRef, frozenset[int]]] = [{} for _ in members]
    pools = yield from _pools(members, topics)
    for pool in pools:
        for ref, count in pool.topics:
            per_member, remainder = divmod(count, len(pool.members))
            start = 0
            for rank, index in enumerate(pool.members[:count]):
                end = start + (per_member + 1 if rank < remainder else per_member)
                result[index][ref] = frozenset(range(start, end))
                start = end
            yield
    return {
        member.member_id: assignment for member, assignment in zip(members, result, strict=True)
    }


def assign_uniform(
    subscribers: Sequence[Subscriber], topics: Mapping[str, TopicShape]
) -> Steps[dict[str, Assignment]]:
    """Evens out the members' numbers of partitions. If all have the same topics, the numbers
    differ by one at most, and no such assignment moves fewer partitions.

    Members first keep their previous partitions. The unowned ones then go to the members with the
    lowest load, and finally partitions move between members. All three steps update `loads` and
    the pools' `owned` in place.
    """
    members = sorted(subscribers, key=lambda member: member.order)
    pools = yield from _pools(members, topics)
    loads = [0] * len(members)
    taken = yield from _keep_previous(members, pools, loads)
    # Topics with few subscribers come first, because the others can make up for them.
    pools.sort(key=lambda pool: len(pool.members))
    for pool in pools:
        yield from _assign_unowned(pool, taken, loads)
    for _ in range(_BALANCING_PASSES_MAX):
        moves = 0
        for pool in pools:
            moves += yield from _balance(pool, loads)
        if not moves or len(pools) == 1:
            break
    return (yield from _collect_assignments(members, pools))


def _collect_assignments(
    members: Sequence[Subscriber], pools: Sequence[_Pool]
) -> Steps[dict[str, Assignment]]:
    """Merges each member's partitions from all pools, and returns them by member id."""
    by_member: list[dict[TopicRef, list[int]]] = [{} for _ in members]
    for pool in pools:
        for index, owned in pool.owned.items():
            for number, ref in owned:
                by_member[index].setdefault(ref, []).append(number)
            yield
    result: dict[str, Assignment] = {}
    for member, by_topic in zip(members, by_member, strict=True):
        result[member.member_id] = {ref: frozenset(numbers) for ref, numbers in by_topic.items()}
        yield
    return result


ASSIGNORS: Mapping[str, Assignor] = {"uniform": assign_uniform, "range": assign_range}
DEFAULT_ASSIGNOR = "uniform"


def _pools(members: Sequence[Subscriber], topics: Mapping[str, TopicShape]) -> Steps[list[_Pool]]:
    """Groups the topics by their subscribers, and leaves out those that have none."""
    readers: dict[str, list[int]] = {name: [] for name in sorted(topics)}
    for index, member in enumerate(members):
        for name in member.topics:
            if name in readers:
                readers[name].append(index)
        yield
    pools: dict[tuple[int, ...], _Pool] = {}
    for name, indexes in readers.items():
        if indexes:
            pools.setdefault(tuple(indexes), _Pool(indexes)).topics.append(topics[name])
        yield
    return list(pools.values())


def _keep_previous(
    members: Sequence[Subscriber], pools: Sequence[_Pool], loads: list[int]
) -> Steps[dict[TopicRef, set[int]]]:
    """Lets members keep those previous partitions that still exist and that they subscribe to.
    Returns the partitions that have an owner now."""
    pool_and_count = {ref: (pool, count) for pool in pools for ref, count in pool.topics}
    taken: dict[TopicRef, set[int]] = {ref: set() for ref in pool_and_count}
    for index, member in enumerate(members):
        names = set(member.topics)
        for ref, numbers in member.previous.items():
            if ref in pool_and_count and ref.name in names:
                pool, count = pool_and_count[ref]
                kept = [n for n in numbers if n < count and n not in taken[ref]]
                taken[ref].update(kept)
                pool.owned.setdefault(index, []).extend((n, ref) for n in kept)
                loads[index] += len(kept)
            yield
        yield
    return taken


def _assign_unowned(
    pool: _Pool, taken: Mapping[TopicRef, set[int]], loads: list[int]
) -> Steps[None]:
    """Gives each partition without an owner to the member with the lowest load."""
    lightest = _load_heap(pool, loads)
    yield
    for ref, count in pool.topics:
        free = [number for number in range(count) if number not in taken[ref]]
        for number in free:
            _, index = lightest[0]
            pool.owned.setdefault(index, []).append((number, ref))
            loads[index] += 1
            heapq.heapreplace(lightest, (loads[index], index))
        yield


def _load_heap(pool: _Pool, loads: Sequence[int]) -> list[tuple[int, int]]:
    """Returns a heap of (load, member) with the lowest load first. A sorted list is a heap."""
    return sorted((loads[index], index) for index in pool.members)


def _balance(pool: _Pool, loads: list[int]) -> Steps[int]:
    """Moves partitions from the busiest members to the idlest, and returns how many."""
    lightest = _load_heap(pool, loads)
    # The loads are negated, so that this heap has the highest one first.
    heaviest = sorted((-loads[index], index) for index, owned in pool.owned.items() if owned)
    yield
    moves = 0
    sorted_givers = set[int]()
    # A move updates each member in only one of the heaps. Its stale entry in the other does no
    # harm, because a member that has given never has to take in the same pass.
    while heaviest:
        _, giver = heaviest[0]
        _, taker = lightest[0]
        if loads[giver] - loads[taker] <= 1:
            break
        owned = pool.owned[giver]
        if giver not in sorted_givers:
            sorted_givers.add(giver)
            owned.sort()  # It then gives up some of each topic, and not one topic as a whole.
            yield
        pool.owned.setdefault(taker, []).append(owned.pop())
        loads[giver] -= 1
        loads[taker] += 1
        heapq.heapreplace(lightest, (loads[taker], taker))
        if owned:
            heapq.heapreplace(heaviest, (-loads[giver], giver))
        else:
            heapq.heappop(heaviest)
        moves += 1
        yield
    return moves
