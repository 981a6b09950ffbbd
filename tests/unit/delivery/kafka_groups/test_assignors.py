"""Checks that the assignors are complete, balanced and sticky, and that they pause."""

import sys
from random import Random

import pytest

from node.base.work.steps import completed
from node.delivery.kafka_groups.assignors import (
    ASSIGNORS,
    Subscriber,
    TopicRef,
    TopicShape,
    assign_range,
    assign_uniform,
)


def shapes_of(counts):
    return {name: TopicShape(TopicRef(name, "id"), count) for name, count in counts.items()}


def subscribers(subscriptions, previous=None):
    return [
        Subscriber(name, (True, name), tuple(topics), (previous or {}).get(name, {}))
        for name, topics in subscriptions.items()
    ]


def owners_of(result, counts, subscriptions):
    """Requires exactly one owner, which subscribes to its topic, for each wanted partition."""
    rows = [((ref.name, n), m) for m, given in result.items() for ref in given for n in given[ref]]
    wanted = {topic for topics in subscriptions.values() for topic in topics} & counts.keys()
    assert sorted(one for one, _ in rows) == sorted(
        (t, n) for t in wanted for n in range(counts[t])
    )
    assert all(topic in subscriptions[member] for (topic, _), member in rows)
    return dict(rows)


def test_equal_subscriptions_stay_even_with_the_fewest_moves():
    random, counts = Random(1), {"a": 7, "b": 1, "c": 12}
    result, owners = {}, {}
    for _ in range(150):
        counts[random.choice("abc")] += random.random() < 0.1
        members = dict.fromkeys(random.sample("mnopqrstu", random.randint(1, 9)), "abcx")
        result = completed(assign_uniform(subscribers(members, result), shapes_of(counts)))
        before, owners = owners, owners_of(result, counts, members)
        share, extra = divmod(len(owners), len(members))
        assert {list(owners.values()).count(member) for member in members} <= {share, share + 1}
        had = [list(before.values()).count(member) for member in members]
        possible = sum(min(n, share) for n in had) + min(extra, sum(n > share for n in had))
        assert sum(before.get(one) == member for one, member in owners.items()) == possible


def test_with_different_subscriptions_no_single_move_improves_the_balance():
    random, result = Random(2), {}
    for _ in range(100):
        counts = {topic: random.randint(1, 9) for topic in "abcde"}
        members = {m: random.sample("abcde", random.randint(0, 4)) for m in "mnopqr"}
        result = completed(assign_uniform(subscribers(members, result), shapes_of(counts)))
        owners = owners_of(result, counts, members)
        loads = {member: list(owners.values()).count(member) for member in members}
        for (topic, _), owner in owners.items():
            assert all(loads[owner] <= loads[m] + 1 for m in members if topic in members[m])
        assert completed(assign_uniform(subscribers(members, result), shapes_of(counts))) == result


def test_ranges_keep_equal_partitions_of_two_topics_together():
    counts, members = {"a": 5, "b": 5, "c": 1}, {"n": "abc", "m": "abc"}
    result = completed(assign_range(subscribers(members), shapes_of(counts)))
    owners = owners_of(result, counts, members)
    assert "".join(owners[one] for one in sorted(owners)) == "mmmnn" * 2 + "m"


@pytest.mark.longer
@pytest.mark.parametrize("name", ASSIGNORS)
def test_a_group_at_the_limits_is_assigned_in_short_steps(name):
    random, counts = Random(3), {f"t{number}": 20 for number in range(1_000)}
    members = {f"m{number}": random.sample(sorted(counts), 80) for number in range(1_000)}
    steps = ASSIGNORS[name](subscribers(members), shapes_of(counts))
    calls = [0]  # by step

    def count_call(*_):
        calls[-1] += 1

    sys.setprofile(count_call)
    try:
        calls.extend(0 for _ in steps)
    finally:
        sys.setprofile(None)
    assert len(calls) > 20
    assert max(calls) < 5_000
