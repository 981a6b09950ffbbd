"""The simulated scenarios of `make test` and CI, with many more seeds."""

from __future__ import annotations

import os

import pytest

from tests.simulation import brokers
from tests.simulation.admin import test_operating_queues
from tests.simulation.consume import (
    test_consuming_by_key,
    test_consuming_streams_random,
    test_dead_letters,
)
from tests.simulation.produce import test_producing
from tests.simulation.replication import test_cluster, test_membership, test_operators_random

pytestmark = [pytest.mark.simulated, pytest.mark.exhaustive, pytest.mark.timeout(900)]

COUNT = int(os.environ.get("QUORUMQ_STRESS_SEEDS", "3"))
FIRST = 1000 * int(os.environ.get("QUORUMQ_STRESS_SEED", "1"))
SEEDS = range(FIRST, FIRST + COUNT)
FEWER_SEEDS = SEEDS[: max(1, COUNT // 5)]


@pytest.mark.parametrize("seed", range(FIRST, FIRST + 4 * COUNT))
def test_whole_brokers_with_callers_of_every_kind(seed: int) -> None:
    brokers.run(seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_crashes_of_nodes(seed: int) -> None:
    test_cluster.test_crashes_of_any_node_lose_and_repeat_nothing(seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_bad_networks(seed: int) -> None:
    test_cluster.test_a_bad_network_loses_and_repeats_nothing(seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_streams_while_nodes_crash(seed: int) -> None:
    test_producing.test_streams_through_any_node_keep_order_while_nodes_crash(seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_streams_over_bad_networks(seed: int) -> None:
    test_producing.test_streams_through_any_node_keep_order_over_a_bad_network(seed)


@pytest.mark.parametrize("seed", FEWER_SEEDS)
def test_consumers_while_nodes_crash(seed: int) -> None:
    test_consuming_by_key.test_keys_stay_in_order_whatever_happens(seed)
    test_consuming_streams_random.test_a_storm_repeats_nothing_and_loses_nothing(seed)
    test_dead_letters.test_each_arrives_once_though_leaders_are_killed(seed)
    test_operating_queues.test_every_record_is_processed_or_cancelled(seed)
    test_operators_random.test_each_subscription_gets_all_that_it_has_to(seed)


@pytest.mark.parametrize("seed", FEWER_SEEDS)
def test_members_come_and_go(seed: int) -> None:
    test_membership.test_an_added_node_gets_its_share_under_load(seed)
    test_membership.test_a_drain_goes_on_through_crashes_of_the_nodes_that_lead(seed)
    test_membership.test_a_wiped_node_comes_back_as_somebody_new_and_is_filled_again(seed)
    test_membership.test_a_dead_node_is_replaced_by_another(seed)
