"""Tests random combinations of queue features, and that the liveness check detects stalls."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from node.delivery.queue.scheduling.delay import DelayPolicy
from node.delivery.queue.scheduling.key_order import KeyOrderPolicy
from node.delivery.queue.scheduling.length_limit import LengthLimit
from node.delivery.queue.scheduling.ttl_review import TtlReview
from node.delivery.queue.session.demand import DemandPool
from node.delivery.queue.session.window import CreditWindow
from tests.simulation.queue_mix.liveness import Stalled
from tests.simulation.queue_mix.mix import Mix, draw_mix
from tests.simulation.queue_mix.run import run_mix

pytestmark = pytest.mark.exhaustive

_SEEDS = range(int(os.environ.get("QUEUE_MIXES", "36")))


@pytest.mark.parametrize("number", _SEEDS)
def test_a_random_mix_is_safe_and_live(number: int) -> None:
    run_mix(draw_mix(number), number)


@pytest.mark.parametrize("number", _SEEDS)
def test_a_random_mix_follows_changing_policies(number: int) -> None:
    mix = draw_mix(number)
    limits = mix.limits if number % 5 < 2 else ()
    run_mix(replace(mix, features=(*mix.features, "policies"), limits=limits), number)


@pytest.mark.parametrize(
    ("owner", "name", "defect", "mix"),
    [
        (CreditWindow, "recall", lambda *_: 0, Mix((), partitions=5, windows=(1,))),
        (DelayPolicy, "next_at_ms", None, Mix(("delay",))),
        (KeyOrderPolicy, "_release", lambda *_: None, Mix(("key_order",))),
        (DemandPool, "add", lambda *_: None, Mix(("pulls", "delay"), windows=(50,))),
    ],
    ids=["credit stays put", "no timer for delays", "keys stay blocked", "polls are not woken"],
)
def test_the_liveness_check_detects_a_defect(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str, defect: object, mix: Mix
) -> None:
    monkeypatch.setattr(owner, name, defect)
    with pytest.raises(Stalled):
        run_mix(mix, seed=1)


@pytest.mark.parametrize(
    ("owner", "name", "excess"),
    [(TtlReview, "_move_whole", "outlived the TTL"), (LengthLimit, "evict", "its length")],
)
def test_the_policy_check_detects_a_defect(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str, excess: str
) -> None:
    monkeypatch.setattr(owner, name, lambda *_, **__: [])

    def run_mixes() -> None:
        for seed in range(8):
            run_mix(Mix(("policies", "slow_jobs", "priority"), windows=(1,)), seed)

    with pytest.raises(AssertionError, match=excess):
        run_mixes()
