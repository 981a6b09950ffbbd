"""One answer made of several (node/log/produce/split_answer.py)."""

from __future__ import annotations

import pytest

from node.base.rpc.errors import RequestRefused
from node.log.produce.split_answer import SplitAnswer
from node.v1 import wire_pb2 as wire
from quorumq.v1 import errors_pb2


def results_of(response: wire.ProduceResponse, count: int) -> list[wire.ProduceResult]:
    """Builds the expected result of each record the slow and obvious way."""
    if response.results:
        return list(response.results)
    if response.HasField("error"):
        return [wire.ProduceResult(partition=response.partition, error=response.error)] * count
    return [
        wire.ProduceResult(
            partition=response.partition,
            offset=response.base_offset + place,
            append_time_ms=response.append_time_ms,
            duplicate=response.duplicate,
        )
        for place in range(count)
    ]


def combined(*parts: wire.ProduceResponse) -> wire.ProduceResponse:
    answers: list[wire.ProduceResponse] = []
    split = SplitAnswer(
        [range(number, number + 1) for number in range(len(parts))],
        request_id=9,
        answer=answers.append,
        finished=lambda: None,
    )
    for number, part in enumerate(parts):
        split.answered(number, part)
    (answer,) = answers
    return answer


def test_of_several_errors_the_one_is_told_that_promises_least() -> None:
    harmless = RequestRefused("OUTCOME_UNKNOWN", "a repeat changes nothing", retriable=True)
    harmful = RequestRefused("OUTCOME_UNKNOWN", "a repeat may store it twice")
    answer = combined(
        wire.ProduceResponse(error=harmless.error), wire.ProduceResponse(error=harmful.error)
    )
    assert answer.error == harmful.error
    assert not answer.results, "an error is not repeated for each of 100,000 records"


def test_what_is_stored_in_part_is_told_record_by_record() -> None:
    refused = RequestRefused("DEDUP_FULL", "no room for the id")
    answer = combined(
        wire.ProduceResponse(partition=1, base_offset=5, record_count=1),
        wire.ProduceResponse(partition=2, error=refused.error),
    )
    assert not answer.HasField("error")
    assert [(one.partition, one.offset) for one in answer.results] == [(1, 5), (2, 0)]
    assert answer.results[1].error.reason == errors_pb2.REASON_DEDUP_FULL


@pytest.mark.parametrize("base_offset", [0, 1, 100, 127, 128, 16_300, 2**21 - 2, 2**53 - 300])
def test_each_record_has_its_own_result_wherever_it_went(base_offset: int) -> None:
    """Two partitions take turns, and a third refused one record in the middle."""
    refused = RequestRefused("DEDUP_FULL", "no room for the id")
    places = [[n for n in range(601) if n != 300 and n % 2 == odd] for odd in (0, 1)] + [[300]]
    parts = [
        wire.ProduceResponse(partition=4, base_offset=base_offset, append_time_ms=1_766_000_000),
        wire.ProduceResponse(partition=0, base_offset=9, append_time_ms=7, duplicate=True),
        wire.ProduceResponse(partition=300, error=refused.error),
    ]
    answers: list[wire.ProduceResponse] = []
    split = SplitAnswer(places, request_id=9, answer=answers.append, finished=lambda: None)
    for number, part in enumerate(parts):
        split.answered(number, part)
    (answer,) = answers
    for part, its_places in zip(parts, places, strict=True):
        expected = results_of(part, len(its_places))
        assert [answer.results[place] for place in its_places] == expected
    assert (answer.request_id, answer.record_count, answer.duplicate) == (9, 601, False)
    assert (answer.partition, answer.base_offset) == (4, base_offset)
