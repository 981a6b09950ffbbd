"""Runs seeds of the whole-broker simulation that concentrate on moves and replaced bodies."""

import pytest

from tests.simulation.whole.run import run_seed


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(12))
def test_a_moved_message_is_processed_in_one_queue(seed):
    report = run_seed(seed, "moves")
    assert report.failure() == ""
    assert report.facts["moves: messages judged"] > 0 or report.facts["rolling upgrade"]
