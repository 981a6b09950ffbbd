"""Checks that the coordinator works on a large group in steps, between which requests arrive."""

import asyncio
from collections import Counter

import pytest

from node.api.topics.groups import ConsumerGroupMachine, GroupHeartbeat, OwnedPartitions
from node.base.rpc.call import Deadline
from node.delivery.kafka_groups import topic_patterns
from node.delivery.kafka_groups.epoch_member import EpochMember
from node.protocols.kafka.names import kafka_name
from tests import work_clock
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.groups.catalog_entries import entry_of
from tests.simulation.groups.harness import (
    TOPIC,
    SimulatedMember,
    filled_topic,
    has_coordinators,
    persistently,
)

MEMBERS = 400
NAMES = tuple(sorted([TOPIC, *(f"default/absent-{number}" for number in range(100))]))


def request_of(number, epoch=0):
    fields = {"names": NAMES, "rebalance_timeout_ms": 9_000, "owned": OwnedPartitions({})}
    return GroupHeartbeat(member_id=f"m{number}", epoch=epoch, **({} if epoch else fields))


async def beat(cluster, request):
    groups, how = api_of(cluster).groups, {"machine": ConsumerGroupMachine, "spelling": kafka_name}
    answer, _ = await groups.beat("billing", request, ANYONE, **how)
    return answer


def count_by_turn(monkeypatch, owner, name):
    """Returns how often a method is called in each iteration of the event loop."""
    work_clock.make_costly(monkeypatch, owner, name, 100_000)
    counts, turn, original = Counter(), [0], getattr(owner, name)

    def counted(*arguments):
        if not counts[turn[0]]:
            asyncio.get_running_loop().call_soon(turn.__setitem__, 0, turn[0] + 1)
        counts[turn[0]] += 1
        return original(*arguments)

    monkeypatch.setattr(owner, name, counted)
    return counts.values()


@pytest.mark.longer
def test_a_large_group_is_saved_loaded_and_expired_in_steps(monkeypatch):
    encoded = count_by_turn(monkeypatch, EpochMember, "_details")
    loaded = count_by_turn(monkeypatch, ConsumerGroupMachine, "adopt")
    removed = count_by_turn(monkeypatch, ConsumerGroupMachine, "remove")
    has_begun_loading, adopt = asyncio.Event(), ConsumerGroupMachine.adopt

    def adopt_and_tell(*arguments):
        has_begun_loading.set()
        return adopt(*arguments)

    monkeypatch.setattr(ConsumerGroupMachine, "adopt", adopt_and_tell)

    async def scenario(cluster):
        await filled_topic(cluster)
        first, observer = await beat(cluster, request_of(0)), SimulatedMember(cluster)
        term = await api_of(cluster).groups._coordinator.term_of("billing")
        with term.open("billing") as group:
            for number in range(1, MEMBERS):
                group.machine.update(request_of(number), NAMES, term.now_ms, term.room())
            await group.save(Deadline(5))
        await cluster.nodes[1].crash()
        cluster.nodes[1].start()
        await cluster.until(lambda: has_coordinators(cluster), "the coordinators")

        # The request that begins the load gives up, and the others must share one new attempt.
        abandoned = asyncio.create_task(persistently(observer, observer.describe))
        term = await api_of(cluster).groups._coordinator.term_of("billing")
        await has_begun_loading.wait()
        assert sum(loaded) < MEMBERS
        abandoned.cancel()
        description = observer.api.describe_epochs(
            "billing", ConsumerGroupMachine, observer.context()
        )
        requests = beat(cluster, request_of(0, first.epoch)), description, observer.listed()
        answer, described, listed = await asyncio.gather(*requests)
        assert (answer.member_id, len(described.members), listed) == ("m0", MEMBERS, ["billing"])
        assert MEMBERS <= sum(loaded) < 1.25 * MEMBERS

        await asyncio.sleep(46)
        assert (sum(removed), term.used_bytes) == (MEMBERS, 0)
        assert not entry_of(cluster).has_members

    with_api.run(scenario, nodes=1)
    assert max(*encoded, *loaded, *removed) < MEMBERS / 4


def test_the_matches_of_all_expressions_share_one_limit(monkeypatch):
    monkeypatch.setattr(topic_patterns, "_NAMES_KEPT", 5)

    async def scenario(cluster):
        names = ["default/a", "default/b"]
        for name in names:
            await cluster.create_topic(name, partitions=1, replication_factor=1)
        patterns = topic_patterns.TopicPatterns(next(iter(cluster.brokers())).catalog)
        for number in (0, 1, 2, 3, 0):
            assert sorted(await patterns.matching(f"a|b|{number}", kafka_name)) == names
        assert list(patterns._matches) == ["a|b|3", "a|b|0"]

    with_api.run(scenario, nodes=1)
