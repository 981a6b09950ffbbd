"""Checks that the simulation leaves out no feature or operation, and detects planted bugs."""

import inspect
import pkgutil
import re
from pathlib import Path
from random import Random

import pytest

from tests.simulation.whole import admin_calls, features, pairs
from tests.simulation.whole.layout import QueuePlan, RoutePlan
from tests.simulation.whole.ledger import SentMessage, WholeLedger
from tests.simulation.whole.mutants import MUTANTS
from tests.simulation.whole.run import first_detection, ordinary_report
from tests.simulation.whole.world import World


def test_every_mutating_rpc_is_played_or_listed_with_a_reason():
    assert sorted([*admin_calls.PLAYED, *admin_calls.NOT_PLAYED]) == sorted(admin_calls.mutating())


@pytest.mark.exhaustive
def test_seeds_call_every_rpc_that_is_listed_as_played():
    missing = set(admin_calls.PLAYED)
    for seed in pairs.with_operator(range(200)):
        missing -= admin_calls.called(ordinary_report(seed).facts)
        if not missing:
            break
    assert not missing


def test_every_feature_counts_in_the_pairs():
    sources = "".join(path.read_text() for path in Path(__file__).parent.rglob("*.py"))
    reporting = re.findall(r'acted_on\("(\w+)"', sources)
    assert {*pairs.CLIENTS, *pairs.NODE_WIDE, *pairs.ALONE, *reporting} == set(features.names())


def test_a_pair_is_reached_only_if_both_features_have_acted_on_one_resource():
    world = World(None, WholeLedger(None), Random(0), has_faults=False)
    route = RoutePlan([QueuePlan("work", "declared")], "work")
    world.ledger.messages = {
        b"confirmed": SentMessage(b"confirmed", route, "SQS", b"", 0.0, confirmed_at=1.0),
        b"unanswered": SentMessage(b"unanswered", route, "Kafka", b"", 0.0),
    }
    for feature, name in ("backups", "default/work"), ("schedules", "ticks"):
        world.acted_on(feature, name)
    assert pairs.reached(world) == {("backups", "sqs")}
    world.facts["several workers"] += 1
    assert ("schedules", "workers") in pairs.reached(world)


def test_every_mutant_keeps_the_signatures_of_its_targets():
    for mutant in MUTANTS.values():
        functions = list(map(pkgutil.resolve_name, mutant.statements))
        before = [inspect.getargs(one.__code__) for one in functions]
        with pytest.MonkeyPatch.context() as patch:
            mutant.plant(patch)
            assert [inspect.getargs(one.__code__) for one in functions] == before


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", MUTANTS)
def test_a_planted_bug_is_detected(name):
    assert first_detection(MUTANTS[name], range(200)) is not None
