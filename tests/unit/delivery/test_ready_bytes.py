"""Tests the measurement of a queue's ready bytes when its rows are interleaved."""

import tracemalloc

from node.delivery.queue.scheduling.ready_bytes import ReadyBytes
from quorumq.v1.records_pb2 import Record
from tests.unit.delivery.scheduler_harness import ScheduledQueue, total_of


async def test_sizes_are_exact_and_take_no_room_for_the_gaps_of_a_row(tmp_path):
    queue, sizes = ScheduledQueue(tmp_path), {n: n % 7 for n in range(4_000)}
    queue.produce(
        Record(value=bytes(size), priority=n % 200, protocol_data=b"x") for n, size in sizes.items()
    )
    await queue.drain(0)
    ready = ReadyBytes(queue.queue, queue.reader)
    tracemalloc.start()
    total = await total_of(ready, queue)
    used_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert total == sum(sizes.values())
    assert used_bytes < 100 * len(sizes)
    for credit in (1, 30, 500):
        for offset in await queue.update(credit):
            del sizes[offset]
        assert await total_of(ready, queue) == sum(sizes.values())
