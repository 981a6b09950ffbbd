"""The Python client library with whole brokers, while its connections break, its awaits are
cancelled and it is closed at any moment. `python -m tests.simulation.client_callers` plays more."""

from __future__ import annotations

import pytest

from tests.simulation.client_runs import run


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
def test_what_clients_are_told_is_true_and_nothing_is_left_of_them(seed: int) -> None:
    facts = run(seed, is_stormy=False)
    for fact in ("stored", "read", "commits", "cancelled", "clients"):
        assert facts[fact], f"no {fact}: {facts}"
