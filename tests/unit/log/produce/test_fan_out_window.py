"""Tests the order in which the batches of fan-outs are admitted."""

import asyncio

from node.log.produce.fan_out_window import WINDOW_BATCHES, FanOutWindow
from tests.simulation.loop import run_simulation

LEADERLESS = 9


def test_fan_outs_take_turns_and_a_stuck_batch_gives_way():
    async def scenario(_random):
        window = FanOutWindow(lambda group_id: group_id != LEADERLESS)
        window.enter("wide", LEADERLESS, lambda: 16 << 20)
        large = window.enter("wide", 2, lambda: 16 << 20)
        wide = [window.enter("wide", 2, int) for _ in range(3 * WINDOW_BATCHES)]
        other = window.enter("other", 2, int)
        assert [place.admitted.done() for place in (large, wide[0], other)] == [True, False, False]
        window.leave(large)
        assert other.admitted.done()
        assert sum(place.admitted.done() for place in wide) == WINDOW_BATCHES - 1
        await asyncio.wait_for(wide[-1].admitted, 5.0)

    run_simulation(scenario, seed=1)
