"""What is refused, so that a program that works in its tests works with a cluster."""

from __future__ import annotations

import asyncio

import pytest

from quorumq import RecordOptions, errors
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import records_pb2
from tests.conformance.delivery_backends import as_parameters
from tests.conformance.queue_work import QUEUE, RUNS, TOPIC, Run, Work

pytestmark = pytest.mark.parametrize("run", as_parameters(RUNS))


def test_names_that_none_can_have(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        for name in ("", "a b", "ä", "/a", "a/b/c", "x" * 201):
            with pytest.raises(errors.InvalidRequest) as refused:
                await work.client.admin.create_topic(name)
            assert refused.value.reason == "BAD_NAME"
        for name in ("", "a b", "a/b"):
            with pytest.raises(errors.InvalidRequest) as refused:
                await work.subscribe(name)
            assert refused.value.reason == "BAD_NAME"

    run(scenario)


def test_settings_that_no_subscription_can_have(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        wrong: list[dict[str, int | str]] = [
            {"lease_ms": 500},
            {"retry_delay_ms": -1},
            {"failed_attempts_max": 10_001},
            {"dead_letter_topic": "no topic"},
            {"dead_letter_topic": TOPIC},
            {"dead_letter_topic": f"default/{TOPIC}"},
        ]
        for settings in wrong:
            with pytest.raises(errors.InvalidRequest, match=next(iter(settings))) as refused:
                await work.subscribe("other", **settings)
            assert refused.value.reason == "BAD_CONFIG"

    run(scenario)


def test_what_an_older_topic_does_not_take_fails_alone(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.client.admin.create_topic("old", feature_level=1)
        async with work.client.producer("old") as producer:
            others = [producer.send(b"", options=RecordOptions(subject="a")), producer.send(b"")]
            for options in (RecordOptions(priority=1), RecordOptions(ttl_ms=1_000)):
                with pytest.raises(errors.FeatureNotEnabled, match="feature_level 1"):
                    await producer.send(b"", options=options)
            await asyncio.gather(*others)

    run(scenario)


def test_what_no_consumer_can_ask_for(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=1)
        for option, value in (
            ("session_timeout_ms", 1_000),
            ("lease_ms", 500),
            ("window_records", 100_001),
            ("priority", 10),
        ):
            with pytest.raises(errors.InvalidRequest, match=option):
                async with work.consumer(**{option: value}):
                    pass
        with pytest.raises(errors.InvalidRequest, match="lease_ms"):
            await work.client.pull(TOPIC, QUEUE, lease_ms=500)
        with pytest.raises(errors.InvalidRequest, match="max_records"):
            await work.client.pull(TOPIC, QUEUE, 10_001)

    run(scenario)


def test_what_no_node_takes_is_refused_at_once_and_nothing_else_with_it(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up(records=2)
        async with work.consumer() as consumer:
            first, second = await consumer.getmany(2)
            first.ack()
            for say in (
                lambda: second.retry(delay_ms=-1),
                lambda: second.retry(delay_ms=10**11),
                lambda: second.extend(999),
                lambda: second.dead_letter(headers=[("trace", "x" * 40_000)]),
                lambda: second.dead_letter(headers=[("a", "x")] * 101),
            ):
                with pytest.raises(ValueError, match=r"not|at most"):
                    say()
            second.retry(reason="not UTF-8: \ud83d", delay_ms=0)
            await asyncio.gather(first.settled(), second.settled())
            (again,) = await consumer.getmany(2)
            assert (again.offset, again.failed_attempts) == (1, 1)

    run(scenario)


def test_what_can_not_become_of_a_record(run: Run) -> None:
    """Said in any language."""

    async def scenario(work: Work) -> None:
        await work.set_up(records=1)
        wrong = [
            pb.Settlement(retry=pb.Retry(delay_ms=-1)),
            pb.Settlement(extend=pb.Extend(lease_ms=500)),
            pb.Settlement(dead_letter=pb.DeadLetter(headers=[records_pb2.Header(name="n")] * 101)),
            pb.Settlement(
                dead_letter=pb.DeadLetter(
                    headers=[records_pb2.Header(name="trace", value=bytes(40_000))]
                )
            ),
        ]
        for settlement in wrong:
            settlement.lease_id = 1
            with pytest.raises(errors.InvalidRequest):
                await work.settle(settlement)

    run(scenario)


def test_topics_and_partitions_that_there_are_not(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        admin = work.client.admin
        await admin.create_subscription(TOPIC, "stream", kind="stream")
        for call in (
            admin.list_offsets(TOPIC, {1: "latest"}),
            admin.commit(TOPIC, "stream", {1: 0}),
            admin.positions(TOPIC, "stream", [1]),
            admin.seek(TOPIC, QUEUE, {1: 0}),
            admin.purge(TOPIC, QUEUE, [1]),
            admin.cancel_records(TOPIC, QUEUE, [(1, 0)]),
            admin.list_leases(TOPIC, QUEUE, partition=1),
        ):
            with pytest.raises(errors.PartitionNotFound):
                await call
        with pytest.raises(errors.TopicNotFound):
            await admin.list_subscriptions("nothing")

    run(scenario)


def test_receipts_that_are_none(run: Run) -> None:
    async def scenario(work: Work) -> None:
        await work.set_up()
        for receipt in ("garbage", "a/b/c/d/e/f"):
            with pytest.raises(errors.InvalidRequest, match="receipt"):
                await work.client.settle([receipt])

    run(scenario)
