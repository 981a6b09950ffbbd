"""A reply to an abandoned attempt must not fail records that a newer attempt may store."""

from __future__ import annotations

import asyncio

from tests.client_harness.backends import Harness, in_process


def test_record_errors_in_a_late_reply_are_not_final() -> None:
    async def scenario(harness: Harness) -> None:
        cluster, faults = harness.cluster, harness.cluster.faults
        topic = cluster.create("t", 1)
        client = await harness.client()
        producer = await client.producer("t").start()
        route = await client.connection.topic("t", timeout_s=1)
        old, new = cluster.endpoints[:2]
        faults.hang.append(old)
        # Once the client has learned the new leader, the second attempt hangs too.
        route.listeners.append(lambda _partition: faults.hang.extend(cluster.endpoints[1:]))
        futures = [producer.send(b"%d" % number, dedup_id=str(number)) for number in range(3)]
        await asyncio.sleep(0.5)
        cluster.move_leader("t", 0, new)
        async with asyncio.timeout(14):
            while futures[0].batch.attempt < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

        faults.unfinished = 1
        faults.hang.remove(old)
        cluster.changed()
        await asyncio.sleep(0.1)
        assert faults.unfinished == 0, "the first attempt was not answered"

        faults.hang.clear()
        cluster.changed()
        assert [(await future).offset for future in futures] == [0, 1, 2]
        assert topic.partitions[0].values() == [b"0", b"1", b"2"]

    in_process(scenario)
