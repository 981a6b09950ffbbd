"""Keeps the fuzz targets working without atheris, on their seeds and on a few mutations."""

from __future__ import annotations

from random import Random

import pytest

from tests.fuzz import protobuf_fields
from tests.fuzz.targets import TARGETS

MUTATIONS = 300


@pytest.mark.parametrize("name", TARGETS)
def test_the_parser_accepts_every_seed(name: str) -> None:
    seeds = TARGETS[name].seeds()
    assert seeds
    assert [seed for seed in seeds if not TARGETS[name].check(seed)] == []


@pytest.mark.parametrize("name", TARGETS)
def test_mutated_seeds_reach_both_outcomes(name: str) -> None:
    target, random = TARGETS[name], Random(1)

    def mutate_bytes(data: bytes) -> bytes:
        at = random.randint(0, len(data))
        return data[:at] + random.randbytes(random.randint(0, 2)) + data[at + 1 :]

    def mutate(data: bytes) -> bytes:
        if target.is_protobuf:
            return protobuf_fields.mutate(data, random, mutate_bytes)
        return mutate_bytes(data)

    seeds = target.seeds()
    assert {target.check(mutate(random.choice(seeds))) for _ in range(MUTATIONS)} == {True, False}
