"""Checks that the simulation leaves out no feature or operation, and detects planted bugs."""

import pkgutil
from collections import Counter

import pytest

from tests.simulation.whole import admin_calls, features, pairs
from tests.simulation.whole.mutants import MUTANTS
from tests.simulation.whole.run import first_detection, run_seed


def test_every_mutating_rpc_is_played_or_listed_with_a_reason():
    assert sorted([*admin_calls.PLAYED, *admin_calls.NOT_PLAYED]) == sorted(admin_calls.mutating())


@pytest.mark.exhaustive
def test_seeds_call_every_rpc_that_is_listed_as_played():
    missing = set(admin_calls.PLAYED)
    for seed in pairs.with_operator(range(200)):
        missing -= admin_calls.called(run_seed(seed).facts)
        if not missing:
            break
    assert not missing


def test_every_feature_counts_in_the_pairs():
    assert set(pairs.EVIDENCE) == {one.name for one in pkgutil.iter_modules(features.__path__)}


def test_a_pair_is_reached_only_if_both_features_have_done_something():
    facts = Counter({"backups": 1, "stored by SQS": 3, "moving in: drained messages compared": 0})
    assert pairs.reached(facts) == {("backups", "sqs")}


def test_every_mutant_still_has_its_target():
    for mutant in MUTANTS.values():
        assert all(map(pkgutil.resolve_name, mutant.statements))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", MUTANTS)
def test_a_planted_bug_is_detected(name):
    assert first_detection(MUTANTS[name], range(200)) is not None
