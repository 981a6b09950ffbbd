"""A producer stores each record once and in order, whatever happens to its requests and replies."""

from itertools import count
from random import Random

import grpc
import pytest

from quorumq.v1.errors_pb2 import Error
from quorumq.v1.messaging_pb2 import ProduceStreamRequest, ProduceStreamResponse
from tests.languages.interceptor import Abort, Interceptor
from tests.languages.steps import Library, assert_error, fails, numbered, numbers, send, store

SMALL_BATCHES = {"batch_bytes_max": 100}
THROTTLED = Error(reason="REASON_THROTTLED", retriable=True, outcome_known=True, retry_after_ms=5)
UNKNOWN = Error(reason="REASON_OUTCOME_UNKNOWN", retriable=True)
MALFORMED = Error(reason="REASON_MALFORMED_BATCH", message="injected", outcome_known=True)
EXPIRED = Error(reason="REASON_PRODUCER_EXPIRED", message="injected", outcome_known=True)


def rejection(request_id, error):
    response = ProduceStreamResponse(produced={"request_id": request_id, "error": error})
    return response.SerializeToString()


def reject(interceptor, error, when):
    """Rejects the requests for which `when(ProduceRequest)` holds, without storing them."""

    def hook(data):
        request = ProduceStreamRequest.FromString(data).produce
        return rejection(request.request_id, error) if when(request) else None

    interceptor.on_request["ProduceStream"] = hook


def once():
    calls = count()
    return lambda _: next(calls) == 0


def lose_first_reply(interceptor):
    is_first = once()

    def hook(data):
        if is_first(data):
            raise Abort(grpc.StatusCode.UNAVAILABLE)
        return data

    interceptor.on_response["ProduceStream"] = hook


async def test_random_rejections_lost_replies_and_broken_streams(intercepted, interceptor):
    random, faults = Random(29), []

    def happens(fault):
        if faults.count(fault) < 4 and random.random() < 0.03:
            faults.append(fault)
            return True
        return False

    def spoil_reply(data):
        if happens("broken"):
            raise Abort(grpc.StatusCode.UNAVAILABLE)
        if happens("unknown"):
            return rejection(ProduceStreamResponse.FromString(data).produced.request_id, UNKNOWN)
        return data

    await intercepted.create_topic(2)
    reject(interceptor, THROTTLED, lambda _: happens("throttled"))
    interceptor.on_response["ProduceStream"] = spoil_reply
    records = [{"value": b"%d" % number, "partition": number % 2} for number in range(3_000)]
    results = await intercepted.produce(records, **SMALL_BATCHES)
    assert set(faults) == {"broken", "unknown", "throttled"}
    assert [result["offset"] for result in results] == [number // 2 for number in range(3_000)]
    for partition in range(2):
        stored = await intercepted.read_all(partitions=[partition])
        assert numbers(stored) == list(range(partition, 3_000, 2))


async def test_a_batch_whose_reply_was_lost_is_reported_as_a_duplicate(intercepted, interceptor):
    await intercepted.create_topic()
    lose_first_reply(interceptor)
    (result,) = await intercepted.produce(numbered(1))
    assert (result["offset"], result["duplicate"]) == (0, True)
    assert numbers(await intercepted.read_all()) == [0]


async def test_a_rejected_batch_fails_alone(intercepted, interceptor):
    await intercepted.create_topic()
    reject(interceptor, MALFORMED, lambda request: b"100" in request.batch.SerializeToString())
    producer = await intercepted.open("producer", **SMALL_BATCHES)
    results = await send(producer, numbered(300))
    assert_error(results[100]["error"], "InvalidRequest", "MALFORMED_BATCH", outcome_known=True)
    acknowledged = [number for number, result in enumerate(results) if "error" not in result]
    assert len(acknowledged) > 250
    assert numbers(await intercepted.read_all()) == acknowledged
    assert [results[number]["offset"] for number in acknowledged] == list(range(len(acknowledged)))


@pytest.mark.parametrize(
    ("error", "reason"),
    [(MALFORMED, "MALFORMED_BATCH"), (THROTTLED, "DELIVERY_TIMEOUT")],
    ids=["rejected", "timed out"],
)
async def test_a_named_producer_resumes_at_the_record_that_failed(
    intercepted: Library, interceptor: Interceptor, error: Error, reason: str
) -> None:
    await intercepted.create_topic()
    options = {"name": intercepted.topic, **SMALL_BATCHES}
    await intercepted.produce(numbered(100), **options)
    reject(interceptor, error, lambda request: b"100" in request.batch.SerializeToString())
    timeout_ms = 700 if error.retriable else 30_000
    producer = await intercepted.open("producer", delivery_timeout_ms=timeout_ms, **options)
    failed, *behind = await send(producer, numbered(100, first=100))
    interceptor.reset()
    (later,) = await send(producer, numbered(1, first=200))

    resumed = await intercepted.open("producer", **options)
    done = resumed.opened["last_sequences"][0] + 1
    await store(resumed, numbered(300 - done, first=done))
    assert numbers(await intercepted.read_all()) == list(range(300))
    assert failed["error"]["reason"] == reason
    assert all("error" in result for result in behind)
    kind = "ProducerFailed" if intercepted.language == "python" else "Closed"
    assert_error(later["error"], kind, retriable=False, outcome_known=True)


@pytest.mark.parametrize("end", ["flush", "close"])
async def test_a_failure_that_nobody_awaited_is_reported_once(intercepted, interceptor, end):
    await intercepted.create_topic()
    reject(interceptor, MALFORMED, once())
    producer = await intercepted.open("producer")
    await producer.call("send", records=numbered(1), wait=False)
    with fails("InvalidRequest", "MALFORMED_BATCH"):
        await producer.call(end)
    await producer.call("close")


async def test_a_rejection_after_a_lost_reply_stops_the_producer(intercepted, interceptor):
    """The first attempt is stored, so reusing its sequence would silently drop the next record."""
    await intercepted.create_topic()
    attempts = count(1)
    lose_first_reply(interceptor)
    reject(interceptor, MALFORMED, lambda _: next(attempts) == 2)
    producer = await intercepted.open("producer")
    (doubtful,) = await send(producer, numbered(1))
    assert doubtful["error"]["outcome_known"] is False
    (later,) = await send(producer, numbered(1, first=1))
    assert later["error"]["outcome_known"] is True
    assert numbers(await intercepted.read_all()) == [0]


async def test_an_expired_producer_gets_a_new_identity(intercepted, interceptor):
    await intercepted.create_topic()
    identities = []
    reject(interceptor, EXPIRED, lambda request: identities.append(request.producer.producer_id))
    producer = await intercepted.open("producer", **SMALL_BATCHES)
    await store(producer, numbered(1))
    reject(interceptor, EXPIRED, lambda request: request.producer.producer_id == identities[0])
    await store(producer, numbered(99, first=1))
    assert numbers(await intercepted.read_all()) == list(range(100))


async def test_a_record_with_an_id_is_resent_after_its_own_error(intercepted, interceptor):
    is_first = once()

    def spoil_last_result(data):
        response = ProduceStreamResponse.FromString(data)
        if is_first(data):
            response.produced.results[-1].Clear()
            response.produced.results[-1].error.CopyFrom(UNKNOWN)
        return response.SerializeToString()

    await intercepted.create_topic()
    interceptor.on_response["ProduceStream"] = spoil_last_result
    records = [{"value": b"%d" % number, "dedup_id": str(number)} for number in range(10)]
    results = await intercepted.produce(records)
    offsets = {int(one["value"]): one["offset"] for one in await intercepted.read_all()}
    assert [result["offset"] for result in results] == [offsets[number] for number in range(10)]


async def test_a_delivery_timeout_says_whether_the_record_may_be_stored(intercepted, interceptor):
    await intercepted.create_topic()
    producer = await intercepted.open("producer", delivery_timeout_ms=700)
    next_numbers, acknowledged = count(), {}

    async def send_next():
        (result,) = await send(producer, numbered(1, first=(number := next(next_numbers))))
        if "error" not in result:
            acknowledged[result["offset"]] = number
        return result.get("error")

    async def recover():
        """A record that timed out in flight is still retried, and its backoff delays later ones."""
        interceptor.reset()
        while error := await send_next():
            assert_error(error, "DeliveryTimeout")

    def lose_reply(data):
        return rejection(ProduceStreamResponse.FromString(data).produced.request_id, UNKNOWN)

    reject(interceptor, THROTTLED, lambda _: True)
    refused = await send_next()
    assert_error(refused, "DeliveryTimeout", "DELIVERY_TIMEOUT")
    await recover()

    interceptor.on_response["ProduceStream"] = lose_reply
    assert_error(await send_next(), "DeliveryTimeout", "DELIVERY_TIMEOUT", outcome_known=False)
    await recover()

    stored = numbers(await intercepted.read_all())
    assert stored == sorted(set(stored))
    assert {offset: stored[offset] for offset in acknowledged} == acknowledged
    assert not (refused["outcome_known"] and 0 in stored)


async def test_a_partition_that_rejects_everything_does_not_block_the_others(
    intercepted, interceptor
):
    await intercepted.create_topic(2)
    producer = await intercepted.open("producer", in_flight_max=4, **SMALL_BATCHES)
    reject(interceptor, THROTTLED, lambda request: request.partition == 0)
    await producer.call("send", records=numbered(300, partition=0), wait=False)
    await store(producer, numbered(300, partition=1))
    interceptor.reset()
    await producer.call("flush")
    assert numbers(await intercepted.read_all(partitions=[0])) == list(range(300))
