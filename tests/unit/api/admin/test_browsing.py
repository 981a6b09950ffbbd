"""What a queue has not settled, looked at while it goes on."""

from __future__ import annotations

import asyncio

from node.delivery.subscriptions.browsing import _rows_from
from tests.unit.partition.queues import Partition


async def test_a_record_that_is_leased_again_just_then_is_not_left_out() -> None:
    p = Partition()
    p.two_sessions()
    p.update(granted=(1, 0, 0, 0, 4))
    p.update(returned=(1, 0, 3, 0, 0))
    (waiting,) = p.queue.waiting
    asyncio.get_running_loop().call_soon(lambda: p.update(granted=(2, 0, waiting, 0, 3)))
    rows = await _rows_from(p.queue, 0, only_letters=False)
    assert not p.queue.waiting, "it goes on meanwhile"
    assert sorted((place.offset, place.row.bits) for place in rows) == [(0, 0b111), (3, 0b1000)]
