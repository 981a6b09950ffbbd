"""Tests the building blocks of background work, in simulated time."""

import asyncio
from functools import partial, wraps

import pytest

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.coalescer import Coalescer, batch_length
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.leading import while_leading
from node.base.background.timing import backoff_s, every, poll_until, retry, wait_at_most
from node.base.rpc.call import Deadline
from tests.simulation.loop import run_simulation


def simulated(test):
    @wraps(test)
    def run():
        run_simulation(lambda _random: test(), seed=1)

    return run


def stopwatch():
    now = asyncio.get_running_loop().time
    began_at = now()
    return lambda: round(now() - began_at, 3)


@simulated
async def test_ticks_pause_after_the_work_and_cap_the_elapsed_time():
    elapsed_s, ticks = stopwatch(), every(1.0)
    assert (await anext(ticks), elapsed_s()) == (1_000, 1)
    await asyncio.sleep(10)
    assert (await anext(ticks), elapsed_s()) == (2_000, 12)
    ticks = every(1.0, at_once=True)
    assert [(await anext(ticks), elapsed_s()) for _ in range(2)] == [(0, 12), (1_000, 13)]


@simulated
async def test_retries_end_with_a_result_another_error_or_the_deadline():
    async def attempt(errors):
        if errors:
            raise errors.pop(0)
        return "result"

    def failing(*errors):
        return partial(attempt, list(errors))

    elapsed_s, errors = stopwatch(), [KeyError(number) for number in range(4)]
    result = await retry(failing(*errors), on=KeyError, pause_s=lambda _, n: backoff_s(n, 1, 5))
    assert (result, elapsed_s()) == ("result", 1 + 2 + 4 + 5)
    with pytest.raises(KeyError, match="2"):
        await retry(failing(*errors), Deadline(0.15), on=KeyError)
    with pytest.raises(KeyError, match="1"):
        await retry(failing(*errors), on=KeyError, when=lambda error: error is errors[0])
    with pytest.raises(IndexError):
        await retry(failing(IndexError()), on=KeyError)
    assert backoff_s(10**9, 1, 5) == 5


@simulated
async def test_waits_end_with_their_condition_or_their_time():
    elapsed_s = stopwatch()
    assert await poll_until(lambda: elapsed_s() >= 2, 1.0)
    assert not await poll_until(bool, 1.0, Deadline(1.5))
    await wait_at_most(1.0, asyncio.Event().wait())
    await wait_at_most(9.0, asyncio.sleep(1))
    assert elapsed_s() == 6


@simulated
async def test_a_key_has_one_task_at_a_time():
    async def work(name):
        started.append(name)
        await asyncio.sleep(1)

    started = []
    async with TaskGroup("owner") as tasks:
        keyed = KeyedTasks(tasks, "work")
        for key, name in ((1, "first"), (1, "repeated"), (2, "other")):
            keyed.start(key, work, name)
        await poll_until(lambda: not keyed.running, 1.0)
        keyed.start(1, work, "later")
    keyed.start(1, work, "after the owner")
    assert (started, keyed.running) == (["first", "other", "later"], set())


@simulated
async def test_items_that_arrive_during_a_request_share_the_next_one():
    async def send(key, waiting):
        batch = [waiting.popleft() for _ in range(batch_length(waiting, 3, 10))]
        sent.append((elapsed_s(), key, batch))
        await asyncio.sleep(1)

    elapsed_s, sent, abandoned = stopwatch(), [], []
    async with TaskGroup("owner") as tasks:
        coalescer = Coalescer(tasks, "send", send, abandoned.append)
        coalescer["a"].append(1)
        await asyncio.sleep(0.5)
        coalescer["a"].extend([1, 2, 3, 4, 6, 1])
        coalescer["b"].append(99)
        await asyncio.sleep(2)
        assert list(coalescer) == ["a"]
        tasks.cancel()
    assert sent == [(0, "a", [1]), (0.5, "b", [99]), (1, "a", [1, 2, 3]), (2, "a", [4, 6])]
    with pytest.raises(TaskGroupClosing):
        coalescer["a"].append(1)
    assert (abandoned, coalescer) == ([1], {})


class Replica:
    is_leader = True

    def on_leadership(self, listener):
        self._listener = listener

    def become(self, is_leader):
        self.is_leader = is_leader
        self._listener(0, is_leader)


@simulated
async def test_a_duty_runs_once_in_each_term_that_the_node_leads():
    async def duty():
        events.append(("start", elapsed_s()))
        try:
            await asyncio.Event().wait()
        finally:
            events.append(("end", elapsed_s()))

    elapsed_s, replica, events = stopwatch(), Replica(), []
    async with TaskGroup("owner") as tasks:
        tasks.start(while_leading(replica, duty), name="leading")
        for changes in ([False], [True], [False, True], []):
            await asyncio.sleep(1)
            for is_leader in changes:
                replica.become(is_leader)
        tasks.cancel()
    assert events == [("start", 0), ("end", 1), ("start", 2), ("end", 3), ("start", 3), ("end", 4)]


@simulated
async def test_the_failure_of_a_duty_reaches_its_owner():
    async def duty():
        raise KeyError

    with pytest.raises(KeyError):
        await while_leading(Replica(), duty)
