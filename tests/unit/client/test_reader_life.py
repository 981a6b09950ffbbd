"""A reader's life: it starts once, ends when it is closed, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import gc

import pytest

import quorumq
from quorumq import errors
from tests.client_harness.backends import Harness, in_process


async def _filled(harness: Harness, count: int) -> quorumq.Client:
    """A topic of one partition with so many records in one batch."""
    harness.cluster.create("t", 1)
    client = await harness.client()
    async with client.producer("t") as producer:
        for number in range(count):
            producer.send(b"%d" % number)
    return client


async def _error_of_next(reader: quorumq.Reader) -> errors.QuorumqError | None:
    try:
        await anext(reader)
    except errors.QuorumqError as error:
        return error
    return None


def _futures() -> int:
    """How many are held by anybody, cancelled ones included."""
    gc.collect()
    return sum(isinstance(held, asyncio.Future) for held in gc.get_objects())


def test_a_closed_reader_says_so_also_to_who_is_waiting() -> None:
    async def scenario(harness: Harness) -> None:
        client = await _filled(harness, 0)
        reader = client.reader("t")
        async with asyncio.TaskGroup() as tasks:
            waiting = tasks.create_task(_error_of_next(reader))
            await asyncio.sleep(1.0)
            await reader.close()
        assert isinstance(waiting.result(), errors.Closed)
        with pytest.raises(errors.Closed):
            await anext(reader)
        await reader.close()

    in_process(scenario)


def test_closing_while_it_starts_ends_who_waits_and_leaves_no_task() -> None:
    async def scenario(harness: Harness) -> None:
        client = await _filled(harness, 10)
        tasks_before = len(asyncio.all_tasks())
        harness.cluster.faults.hang += harness.cluster.endpoints
        reader = client.reader("t")
        began = asyncio.get_running_loop().time()
        async with asyncio.TaskGroup() as tasks:
            waiting = tasks.create_task(_error_of_next(reader))
            await asyncio.sleep(0.1)
            await reader.close()
        assert isinstance(waiting.result(), errors.Closed)
        assert asyncio.get_running_loop().time() - began < 1.0
        harness.cluster.faults.hang.clear()
        harness.cluster.changed()
        await asyncio.sleep(60.0)
        assert len(asyncio.all_tasks()) == tasks_before

    in_process(scenario)


def test_who_gives_up_entering_leaves_no_task() -> None:
    async def scenario(harness: Harness) -> None:
        client = await _filled(harness, 10)
        tasks_before = len(asyncio.all_tasks())
        harness.cluster.faults.hang += harness.cluster.endpoints
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1), client.reader("t"):
                pass
        harness.cluster.faults.hang.clear()
        harness.cluster.changed()
        await asyncio.sleep(60.0)
        assert len(asyncio.all_tasks()) == tasks_before

    in_process(scenario)


def test_a_reader_that_is_polled_faster_than_it_starts_gets_there() -> None:
    async def scenario(harness: Harness) -> None:
        client = await _filled(harness, 10)
        reader = client.reader("t")
        for _ in range(100):
            try:
                record = await asyncio.wait_for(anext(reader), 0.05)
            except TimeoutError:
                continue
            assert record.offset == 0
            return
        raise AssertionError("no poll of 50 ms ever got a record")

    in_process(scenario, latency_s=lambda _rng: 0.04)


@pytest.mark.longer
def test_polling_an_idle_reader_leaves_nothing_behind() -> None:
    async def scenario(harness: Harness) -> None:
        client = await _filled(harness, 0)
        async with client.reader("t") as reader:
            await asyncio.sleep(1.0)
            before = _futures()
            for _ in range(100):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(reader), 0.01)
            assert _futures() < before + 10

    in_process(scenario)


def test_a_closed_reader_gives_no_more_of_the_batch_it_was_in() -> None:
    async def scenario(harness: Harness) -> None:
        client = await _filled(harness, 10)
        reader = client.reader("t")
        for _ in range(3):
            await anext(reader)
        await reader.close()
        with pytest.raises(errors.Closed):
            await anext(reader)
        assert reader.positions == {0: 3}

    in_process(scenario)


def test_a_reader_that_was_closed_before_its_start_commits_nothing() -> None:
    async def scenario(harness: Harness) -> None:
        client = await _filled(harness, 10)
        reader = client.reader("t")
        await reader.close()
        with pytest.raises(errors.Closed):
            await reader.commit("audit")
        with pytest.raises(errors.Closed):
            await reader.start()

    in_process(scenario)


@pytest.mark.longer
def test_giving_up_on_a_full_producer_leaves_nothing_behind() -> None:
    async def scenario(harness: Harness) -> None:
        client = await _filled(harness, 0)
        harness.cluster.move_leader("t", 0, None)
        async with client.producer("t", batch_bytes_max=900, buffer_bytes_max=1000) as producer:
            producer.send(bytes(800))
            before = _futures()
            for _ in range(100):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(producer.ready(), 0.01)
            assert _futures() < before + 10
            harness.elect(1)

    in_process(scenario)
