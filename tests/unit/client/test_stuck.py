"""A producer while some partitions answer nothing, perhaps for ever: the others go on, and nobody
waits for longer than the delivery timeout."""

from __future__ import annotations

import asyncio

import pytest

import quorumq
from quorumq import errors
from tests.client_harness.backends import Harness, InProcessBackend, in_process
from tests.client_harness.model import Refused, Topic


async def _started(
    harness: Harness, partitions: int, **options: object
) -> tuple[Topic, quorumq.Producer]:
    topic = harness.cluster.create("t", partitions)
    client = await harness.client()
    return topic, await client.producer("t", **options).start()  # type: ignore[arg-type]


def _now() -> float:
    return asyncio.get_running_loop().time()


def test_what_is_given_up_in_doubt_keeps_no_room() -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(
            harness, 2, buffer_bytes_max=2_000, batch_bytes_max=500, delivery_timeout_ms=3_000
        )
        harness.cluster.move_leader("t", 0, None)
        for _ in range(3):
            begin = _now()
            stuck = [producer.send(bytes(496), partition=0) for _ in range(4)]
            with pytest.raises(errors.BufferFull):
                producer.send(b"", partition=1)
            await producer.ready()
            assert 3.0 <= _now() - begin < 3.5
            assert all(isinstance(future.exception(), errors.DeliveryTimeout) for future in stuck)
            begin = _now()
            for _ in range(100):
                await producer.send_and_wait(bytes(100), partition=1)
            assert _now() - begin < 1.0
        assert topic.partitions[1].next_offset == 300
        harness.elect(0)
        after = await producer.send_and_wait(b"after", partition=0)
        assert topic.partitions[0].values()[after.offset] == b"after"
        await producer.close()

    in_process(scenario)


@pytest.mark.longer
def test_partitions_without_leader_do_not_take_the_window_from_the_others() -> None:
    """Half of them are enough to fill it."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, 4, batch_bytes_max=20, in_flight_max=4)
        for partition in (0, 1):
            harness.cluster.move_leader("t", partition, None)
            for _ in range(50):
                producer.send(bytes(15), partition=partition)
        answered = 0
        while _now() < 60.0:
            await producer.send_and_wait(bytes(15), partition=2 + answered % 2)
            answered += 1
            await asyncio.sleep(0.1)
        assert answered > 500
        harness.elect(0)
        await producer.close()
        assert [partition.next_offset for partition in topic.partitions[:2]] == [50, 50]

    in_process(scenario)


@pytest.mark.longer
def test_a_connection_that_went_silent_is_left_for_good() -> None:
    """Nothing comes from its node any more, not even the end of the connection: a cable was pulled.
    The other nodes still reach it."""

    async def scenario(harness: Harness) -> None:
        silent: list[str] = []
        assert isinstance(harness.backend, InProcessBackend)
        harness.backend.network.latency_s = lambda endpoint: 1e6 if endpoint in silent else 0.001
        topic, producer = await _started(harness, 1, linger_ms=0)
        await producer.send_and_wait(b"before")
        silent.append(harness.backend.endpoint(0))
        begin = _now()
        await producer.send_and_wait(b"in the cable")
        assert _now() - begin < 16.0
        for _ in range(600):
            begin = _now()
            await producer.send_and_wait(b"through another node")
            assert _now() - begin < 0.1
            await asyncio.sleep(0.1)
        silent.clear()
        await asyncio.sleep(3.0)
        await producer.send_and_wait(b"")
        forwarded = harness.cluster.faults.forwarded
        await producer.send_and_wait(b"to the leader again")
        assert harness.cluster.faults.forwarded == forwarded
        assert topic.partitions[0].next_offset == 604

    in_process(scenario)


def test_an_old_copy_is_acknowledged_when_its_batch_waits_to_be_sent_anew() -> None:
    """Possible with dedup ids only: with an identity, nothing in doubt is taken back."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, 1, delivery_timeout_ms=3_000, linger_ms=0)
        await producer.send_and_wait(b"before", dedup_id="before")
        old = harness.backend.endpoint(0)
        harness.cluster.faults.hang.append(old)
        first = producer.send(b"first", dedup_id="first")
        await asyncio.sleep(1.5)
        second = producer.send(b"second", dedup_id="second")
        later = Refused("THROTTLED", retriable=True, retry_after_ms=2_500)
        harness.cluster.faults.refuse += [later, later]
        harness.cluster.move_leader("t", 0, harness.backend.endpoint(1))
        with pytest.raises(errors.DeliveryTimeout):
            await first
        harness.cluster.faults.refuse.clear()
        harness.cluster.faults.hang.clear()
        harness.cluster.changed()
        assert (await second).offset == 2
        assert topic.partitions[0].values() == [b"before", b"first", b"second"]

    in_process(scenario)
