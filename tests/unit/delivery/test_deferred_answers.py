"""Checks when the answer to an acknowledgement waits for a delivery."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from node.delivery.deferred_answers import DEFER_S, DeferredAnswers
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.loop import run_simulation


class Answers(DeferredAnswers):
    def __init__(self, **options) -> None:
        self.sent: list[int] = []
        super().__init__(lambda settled: self.sent.append(settled.settle_id), **options)

    def next_job(self, *, overlaps: bool = True) -> None:
        self.acknowledged(has_unanswered=overlaps)
        self.sent += [carried.settle_id for carried in self.for_delivery()]

    def answer(self, *settle_ids: int) -> None:
        for settle_id in settle_ids:
            self.add(pb.Settled(settle_id=settle_id))


def play(scenario: Callable[[Answers], Awaitable[None]], **options) -> None:
    async def main(_random) -> None:
        await scenario(Answers(**options))

    run_simulation(main, seed=1)


def test_each_delivery_carries_one_answer_and_a_large_group_leaves_at_once() -> None:
    async def scenario(answers: Answers) -> None:
        answers.next_job()
        answers.answer(1, 2)
        assert answers.sent == []
        answers.next_job(overlaps=False)
        answers.answer(3, 4, 5, 6, 7)
        assert answers.sent == [1]
        answers.answer(8)
        assert answers.sent == [1, 2, 3, 4, 5, 6, 7, 8]

    play(scenario)


def test_one_delivery_carries_all_answers_if_the_consumer_accepts_that() -> None:
    async def scenario(answers: Answers) -> None:
        answers.next_job()
        answers.answer(*range(10))
        assert answers.sent == []
        answers.next_job()
        assert answers.sent == list(range(10))

    play(scenario, shares_delivery=True)


def test_a_consumer_that_awaits_each_answer_or_has_no_job_is_answered_at_once() -> None:
    async def scenario(answers: Answers) -> None:
        answers.next_job(overlaps=False)
        answers.answer(1)
        answers.acknowledged(has_unanswered=True)
        answers.answer(2)
        assert answers.sent == [1, 2]

    play(scenario)


def test_an_answer_waits_for_a_delivery_that_is_about_to_be_sent() -> None:
    async def scenario(answers: Answers) -> None:
        answers.acknowledged(has_unanswered=True)
        answers.expect_delivery()
        answers.answer(1)
        assert answers.sent == []
        assert answers.for_delivery() == [pb.Settled(settle_id=1)]

    play(scenario)


def test_a_silent_consumer_is_delayed_once() -> None:
    async def scenario(answers: Answers) -> None:
        answers.next_job()
        answers.answer(1)
        await asyncio.sleep(DEFER_S / 2)
        answers.next_job()
        answers.answer(2)
        await asyncio.sleep(0.9 * DEFER_S)
        assert answers.sent == [1]
        await asyncio.sleep(0.2 * DEFER_S)
        assert answers.sent == [1, 2]
        answers.next_job()
        answers.answer(3)
        assert answers.sent == [1, 2, 3]

    play(scenario)


@pytest.mark.parametrize("end", [Answers.interrupt, Answers.stop])
def test_no_answer_is_left_behind(end: Callable[[Answers], None]) -> None:
    async def scenario(answers: Answers) -> None:
        answers.next_job()
        answers.answer(1)
        end(answers)
        assert answers.sent == [1]
        answers.answer(2)
        assert answers.sent == [1, 2]

    play(scenario)
