"""A producer and batches that are refused for good: their own records fail, the others go on."""

from __future__ import annotations

import asyncio

import pytest

import quorumq
from quorumq import errors
from tests.client_harness.backends import Harness, InProcessBackend, in_process
from tests.client_harness.model import Refused, Topic

REFUSED = ["MALFORMED_BATCH", "BAD_REQUEST", "FEATURE_NOT_ENABLED", "QUOTA"]


async def _started(
    harness: Harness, partitions: int = 1, **options: object
) -> tuple[Topic, quorumq.Producer]:
    topic = harness.cluster.create("t", partitions)
    client = await harness.client()
    return topic, await client.producer("t", **options).start()  # type: ignore[arg-type]


def _stored(topic: Topic) -> list[list[bytes]]:
    return [partition.values() for partition in topic.partitions]


@pytest.mark.parametrize("reason", REFUSED)
def test_a_batch_that_is_refused_for_good_fails_alone(reason: str) -> None:
    """Those behind it were numbered with it in mind, and are under way."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, partitions=2, batch_bytes_max=20)
        await producer.send_and_wait(b"connected", partition=0)
        harness.cluster.faults.refuse.append(Refused(reason))
        sent = [producer.send(b"%015d" % number, partition=0) for number in range(20)]
        other = producer.send(b"other", partition=1)
        assert isinstance(await _error(sent[0]), errors.QuorumqError)
        assert sent[0].exception().reason == reason  # type: ignore[union-attr]
        await other
        await producer.flush()
        await producer.send_and_wait(b"after", partition=0)
        numbers = [b"%015d" % number for number in range(1, 20)]
        assert _stored(topic) == [[b"connected", *numbers, b"after"], [b"other"]]

    in_process(scenario, latency_s=lambda _rng: 0.05)


async def _error(future: quorumq.RecordFuture) -> BaseException | None:
    try:
        await future
    except errors.QuorumqError as error:
        return error
    return None


def test_a_refused_batch_that_may_be_stored_stops_the_producer() -> None:
    """What is behind it can be given no other numbers: the old ones may yet be stored."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness)
        harness.cluster.faults.lose_answers = 1
        harness.cluster.faults.refuse += [
            Refused("OUTCOME_UNKNOWN", retriable=True, outcome_known=False),
            Refused("MALFORMED_BATCH"),
        ]
        error = await _error(producer.send(b"in doubt"))
        assert isinstance(error, errors.OutcomeUnknown)
        with pytest.raises(errors.ProducerFailed, match="MALFORMED_BATCH"):
            producer.send(b"")
        assert topic.partitions[0].next_offset == 0

    in_process(scenario)


def test_a_batch_in_doubt_is_settled_before_one_behind_it_is_done_without() -> None:
    """It is sent again as it is; only then can those behind the refused one be numbered anew."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, batch_bytes_max=20)
        await producer.send_and_wait(b"connected")
        harness.cluster.faults.refuse += [
            Refused("OUTCOME_UNKNOWN", retriable=True, outcome_known=False),
            Refused("MALFORMED_BATCH"),
        ]
        in_doubt, refused, behind = [producer.send(b"%015d" % number) for number in range(3)]
        assert await _error(in_doubt) is None
        assert isinstance(await _error(refused), errors.QuorumqError)
        assert await _error(behind) is None
        assert topic.partitions[0].values() == [b"connected", b"%015d" % 0, b"%015d" % 2]

    in_process(scenario, latency_s=lambda _rng: 0.05)


@pytest.mark.longer
@pytest.mark.parametrize("idempotent", [True, False])
@pytest.mark.parametrize("compression", [None, "zstd"])
def test_batches_are_cut_when_the_topic_takes_smaller_ones(
    idempotent: bool, compression: str | None
) -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(
            harness, batch_bytes_max=10_000, idempotent=idempotent, compression=compression
        )
        await producer.send_and_wait(b"before")
        topic.record_bytes_max, topic.batch_bytes_max = 500, 1_000
        sent = [producer.send(b"%0100d" % number) for number in range(500)]
        await producer.flush()
        partition = topic.partitions[0]
        assert len(partition.values()) == 501
        stored = dict(partition.records())
        for number, future in enumerate(sent):
            assert stored[future.result().offset].value == b"%0100d" % number
        if idempotent:
            assert partition.values()[1:] == [b"%0100d" % number for number in range(500)]
        refused = harness.cluster.faults.produced
        for _ in range(500):
            producer.send(bytes(100))
        await producer.flush()
        assert harness.cluster.faults.produced - refused <= 60  # the limits are known now

    in_process(scenario, latency_s=lambda _rng: 0.01)


@pytest.mark.parametrize("idempotent", [True, False])
def test_records_that_became_too_large_fail_alone(idempotent: bool) -> None:
    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, batch_bytes_max=5_000, idempotent=idempotent)
        await producer.send_and_wait(b"before")
        topic.record_bytes_max = 500
        sizes = [10, 400, 501, 10, 1_000, 1_000, 400] * 30
        sent = [producer.send(bytes(size)) for size in sizes]
        with pytest.raises(errors.RecordTooLarge):
            await producer.flush()
        for size, future in zip(sizes, sent, strict=True):
            error = future.exception()
            assert isinstance(error, errors.RecordTooLarge) if size > 496 else error is None
        values = topic.partitions[0].values()[1:]
        assert sorted(map(len, values)) == sorted(size for size in sizes if size < 497)
        with pytest.raises(errors.RecordTooLarge, match="allows 500"):
            producer.send(bytes(501))
        topic.record_bytes_max = 2_000  # learned from being refused
        with pytest.raises(errors.RecordTooLarge):
            producer.send(bytes(501))
        await asyncio.sleep(0.1)
        await producer.send_and_wait(bytes(1_000))

    in_process(scenario, latency_s=lambda _rng: 0.01)


def test_gaps_that_were_closed_meanwhile_are_no_contradiction() -> None:
    """A whole window is told that the batch before it is missing, and by then another link has
    acknowledged that one."""

    async def scenario(harness: Harness) -> None:
        topic, producer = await _started(harness, batch_bytes_max=20)
        await producer.send_and_wait(b"connected")
        old, new = harness.backend.endpoint(0), harness.backend.endpoint(1)
        assert isinstance(harness.backend, InProcessBackend)
        harness.backend.network.latency_s = lambda endpoint: 0.1 if endpoint == new else 0.0
        harness.cluster.faults.hang.append(old)
        futures = [producer.send(b"%015d" % number) for number in range(16)]
        await asyncio.sleep(0.1)
        harness.cluster.faults.refuse.append(Refused("DISK_FULL", retriable=True))
        harness.cluster.move_leader("t", 0, new)
        while harness.cluster.faults.refuse:  # the new leader refuses the first, then the others
            await harness.cluster.change()
        await asyncio.sleep(0.01)
        harness.cluster.faults.hang.clear()
        harness.cluster.changed()
        while topic.partitions[0].next_offset < 2:  # the old copy of the first
            await harness.cluster.change()
        harness.cluster.faults.hang.append(old)
        await asyncio.gather(*futures)
        assert topic.partitions[0].values()[1:] == [b"%015d" % number for number in range(16)]

    in_process(scenario)
