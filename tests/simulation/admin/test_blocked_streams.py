"""Checks what names a stream's failing record, and what an operator can do about it."""

import asyncio

import pytest

from node.server.observability.problem_metrics import problem_gauge
from quorumq import QuorumqError
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import SettlementOutcome
from quorumq.v1.queues_pb2 import REMOVAL_CAUSE_CANCELLATION
from tests.simulation.admin.stream_harness import BAD, REASON, with_ledger
from tests.simulation.health import resource_warnings

pytestmark = pytest.mark.longer

alone = with_ledger(nodes=1)


async def cancel(ledger, *positions):
    results = await ledger.admin.cancel_records("jobs", "s", positions)
    names = (SettlementOutcome.Name(one.outcome) for one in results)
    return [name.removeprefix("SETTLEMENT_OUTCOME_") for name in names]


@with_ledger(partitions=2)
async def test_the_record_is_named_until_a_cancellation_skips_it_alone(ledger):
    s = ledger.s
    await s.send(b"before", BAD, b"behind", partition=1)
    await s.send(b"beside")
    async with ledger.consuming():
        await asyncio.sleep(10)
        (problem,) = await ledger.problems()
        assert (problem.kind, problem.value) == ("stream_blocked", 8)
        (line,) = await resource_warnings(s.client)
        assert "offset 1 holds back partition 1" in line
        assert f"8 failed attempts: {REASON}" in line
        assert "`quorumq record cancel default/jobs s 1:1`" in line
        assert problem_gauge([problem]).samples[0].labels["record"] == "1:1"
        free, blocked = await ledger.partitions()
        assert not free.HasField("blocking_record")
        assert (blocked.blocking_record.offset, blocked.blocking_record.reason) == (1, REASON)

        assert await cancel(ledger, (1, 1), (1, 0), (1, 9)) == [
            *("SETTLED", "ALREADY_SETTLED", "NOT_FOUND")
        ]
        attempts = len(ledger.attempts)
        await asyncio.sleep(5)
        assert len(ledger.attempts) == attempts
        assert not await ledger.problems()
    assert [one.ack_floor for one in await ledger.partitions()] == [1, 3]
    assert sorted(key for key in ledger.attempts if key != BAD) == [b"before", b"behind", b"beside"]
    events = await ledger.admin.list_events(topic="jobs")
    assert [one.messages for one in events if one.operation == "CancelRecords"] == [1]


@alone
async def test_a_failure_that_heals_within_a_few_retries_is_no_problem(ledger):
    await ledger.s.send(BAD, b"behind")
    async with ledger.consuming():
        await ledger.s.cluster.until(lambda: ledger.attempts, "a delivery")
        for _ in range(3):
            assert not await ledger.problems()
        ledger.failing.clear()
        for _ in range(8):
            assert not await ledger.problems()
    assert ledger.attempts.count(BAD) >= 4


@alone
async def test_a_blocked_partition_does_not_ask_for_more_consumers(ledger, *, monkeypatch):
    monkeypatch.setattr("node.api.admin.problems.subscriptions._UNSETTLED_MS_MAX", 5_000)
    await ledger.s.send(BAD, b"behind")
    async with ledger.consuming():
        await asyncio.sleep(10)
        assert await ledger.kinds() == ["stream_blocked"]
        ledger.failing.clear()
        await asyncio.sleep(3)
        assert not await ledger.problems()
    await ledger.s.send(BAD)
    assert await ledger.kinds() == ["no_consumers"]


@alone
async def test_a_trace_shows_failures_and_skipped_records(ledger):
    s = ledger.s
    await s.send(BAD, BAD, b"behind")
    async with ledger.consuming():
        await asyncio.sleep(3)
        failing = await s.current(0, "s")
        assert (failing.failed_attempts, failing.attempts[-1].reason) == (2, REASON)
        assert await s.waits(0, "s") == ["RETRY_BACKOFF"]
        assert "record cancel default/jobs s 0:0" in failing.waits[0].message
        behind = (await s.current(2, "s")).waits[0]
        assert (behind.reason, behind.behind_offset) == (pb.WAIT_REASON_BEHIND_FAILING_RECORD, 0)
        for offset, state in (1, pb.TRACE_STATE_SETTLED), (0, pb.TRACE_STATE_PASSED):
            assert await cancel(ledger, (0, offset)) == ["SETTLED"]
            skipped = await s.current(offset, "s")
            assert (skipped.state, skipped.removal_cause) == (state, REMOVAL_CAUSE_CANCELLATION)


@alone
async def test_a_letter_that_waits_for_its_topic_is_named_and_then_traced(ledger):
    s = ledger.s
    await ledger.alter(dead_letter_topic="later", failed_attempts_max=2)
    await s.send(BAD, b"behind")
    async with ledger.consuming():
        await asyncio.sleep(25)
        problems = {one.kind: one for one in await ledger.problems()}
        assert sorted(problems) == ["no_dead_letter_target", "stream_blocked"]
        assert "dead letter is not stored yet" in problems["stream_blocked"].advice
        assert (await s.current(0, "s")).state == pb.TRACE_STATE_DEAD_LETTERING
        await ledger.admin.create_topic("later")
        await asyncio.sleep(12)
        assert await ledger.kinds() == ["dead_letters"]
    delivery = await s.current(0, "s")
    assert (delivery.state, delivery.failed_attempts) == (pb.TRACE_STATE_DEAD_LETTERED, 2)
    assert delivery.dead_letter.topic == "default/later"
    origin = (await s.trace(0, "later")).origin
    assert (origin.topic, origin.subscription, origin.offset) == ("default/jobs", "s", 0)


@alone
async def test_a_letter_whose_topic_is_unset_is_a_failing_record_again(ledger):
    s = ledger.s
    await ledger.alter(dead_letter_topic="later", failed_attempts_max=1)
    await s.send(BAD)
    async with ledger.consuming():
        await asyncio.sleep(2)
    await ledger.alter(dead_letter_topic="", failed_attempts_max=0)
    (partition,) = await ledger.partitions()
    assert not partition.blocking_record.is_given_up
    assert (await s.current(0, "s")).state == pb.TRACE_STATE_WAITING
    async with ledger.consuming():
        await asyncio.sleep(10)
        (problem,) = await ledger.problems()
        assert problem.advice.startswith("Fix the consumer")
        assert problem.value == 8


@alone
async def test_a_letter_is_redriven_only_to_a_queue_that_is_named(ledger):
    s = ledger.s
    await s.queue("others")
    await ledger.alter(dead_letter_topic="dead", failed_attempts_max=1)
    await s.send(BAD)
    async with ledger.consuming():
        await asyncio.sleep(3)
        (group,) = (await ledger.admin.summarize_dead_letters("dead")).groups
        assert (group.source_subscription, group.reason) == ("s", REASON)
        for dry_run in True, False:
            failed = await s.redrive(dry_run=dry_run)
            assert "name a queue subscription instead" in failed.error.message
        await s.queue("retries", filter="has(headers.never)", start="latest")
        moved = await s.redrive(destination=("jobs", "retries"))
        assert (moved.state, moved.steps_done) == (pb.OPERATION_STATE_SUCCEEDED, 1)
        await asyncio.sleep(3)
    assert ledger.attempts == [BAD]
    for queue in "retries", "others":
        assert [one.record.key for one in await s.client.pull("jobs", queue, 5)] == [BAD]
    with pytest.raises(QuorumqError, match="cannot be moved or replaced"):
        await ledger.admin._start_redrive(
            pb.RedriveRequest(
                selection={"dead_letter_topic": "jobs", "records": [{"offset": 0}]},
                subscription="s",
                moves_backlog=True,
                destination_topic="jobs",
                destination_subscription="s",
                value=b"fixed",
            )
        )
