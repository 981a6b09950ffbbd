"""Checks the size of a reserve, and when the acknowledgements that it renews wait for others."""

from __future__ import annotations

from node.delivery.queue.scheduling.reserve import ACK_LINGER_S, RESERVE_RECORDS_MAX, Reserve


def size_after(*acks_per_tick: int) -> int:
    reserve = Reserve(1)
    for acks in acks_per_tick:
        reserve.ahead.acks = acks
        reserve.tick(RESERVE_RECORDS_MAX)
    return reserve.size


def test_a_reserve_lasts_for_more_than_one_tick_and_less_than_two() -> None:
    for rate in range(2, RESERVE_RECORDS_MAX // 2):
        assert rate < size_after(rate, rate) < 2 * rate
    assert size_after(500, 500) == RESERVE_RECORDS_MAX
    assert size_after(1, 1) == size_after(0, 50) == size_after(50, 0) == 0


def test_a_job_that_outlasts_the_linger_is_not_taken_for_waiting() -> None:
    for job_s, may_linger in ((0.001, False), (0.4 * ACK_LINGER_S, True)):
        pipeline = Reserve(1).pipeline
        assert pipeline.note_ack(1, 1.0)
        assert pipeline.note_ack(2, 1.0 + job_s)
        pipeline.lingered(2, 1.0 + ACK_LINGER_S)
        assert pipeline.note_ack(2, 1.05) is may_linger


def test_a_depth_that_the_consumer_exceeds_is_forgotten() -> None:
    pipeline = Reserve(1).pipeline
    assert pipeline.note_ack(1, 1.0)
    pipeline.lingered(1, 1.0 + ACK_LINGER_S)
    assert not pipeline.note_ack(1, 1.03)
    assert pipeline.note_ack(2, 1.04)
