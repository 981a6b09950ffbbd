"""The short path for the acknowledgement of one record agrees with the general planner."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.session.settlement_plan import plan_settlements, plan_single_ack
from quorumq.v1 import messaging_pb2 as pb

TOPIC = SimpleNamespace(partitions=2)
ROUTER = SimpleNamespace(group_id=lambda _topic, partition: partition)


def settle_of(*ranges: tuple[int, int], **fields) -> pb.Settle:
    named = [pb.OffsetRange(first=first, last=last) for first, last in ranges]
    one = pb.Settlement(**{"partition": 1, "lease_id": 7, "ack": {}, **fields}, ranges=named)
    return pb.Settle(settle_id=3, settlements=[one])


@pytest.mark.parametrize("offset", [0, 9])
def test_the_request_and_the_answer_are_the_same(offset: int) -> None:
    settle, answers = settle_of((offset, offset)), []
    short = plan_single_ack(TOPIC, "s", settle, answers.append)
    general = plan_settlements(ROUTER, TOPIC, "s", settle.settlements)
    assert short.rounds[1][0].request == general.rounds[1][0].request
    for plan in (short, general):
        plan.record(1, bytes([pb.SETTLEMENT_OUTCOME_SETTLED]))
    short.answered(short)
    assert answers == [pb.Settled(settle_id=3, results=general.results)]


def test_an_error_reaches_the_consumer() -> None:
    answers = []
    plan = plan_single_ack(TOPIC, "s", settle_of((4, 4)), answers.append)
    plan.error = RequestRefused("NO_LEADER", "no leader")
    plan.answered(plan)
    (result,) = answers[0].results
    assert (result.error, result.outcome, result.range.first) == (plan.error.error, 0, 4)


def test_other_requests_are_left_to_the_general_planner() -> None:
    for settle in (
        pb.Settle(),
        settle_of(),
        settle_of((1, 2)),
        settle_of((1, 1), (3, 3)),
        settle_of((1 << 53, 1 << 53)),
        settle_of((1, 1), lease_id=1 << 53),
        settle_of((1, 1), partition=2),
        settle_of((1, 1), receipts=["receipt"]),
        settle_of((1, 1), ack=None, release={}),
    ):
        assert plan_single_ack(TOPIC, "s", settle, print) is None
