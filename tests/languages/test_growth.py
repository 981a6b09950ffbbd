"""Open producers, readers and consumers follow a topic that gets more partitions."""

import asyncio
from collections import Counter, defaultdict

import grpc

from quorumq.v1.admin_pb2 import GetMetadataRequest, SubscriptionConfig, TopicConfig
from quorumq.v1.errors_pb2 import REASON_STALE_PARTITIONS
from quorumq.v1.messaging_pb2 import ProduceStreamResponse
from tests.languages.interceptor import Abort
from tests.languages.steps import numbers, read, receive, settle, store

PHASE = 40


def record(number):
    """Mixes explicit partitions, records without a key, dedup ids and plain keys."""
    fields = {"value": b"%d" % number, "key": b"key %d" % (number % 40)}
    variants = {0: {"partition": 1}, 1: {"key": None}, 2: {"dedup_id": f"id {number}"}}
    return fields | variants.get(number % 10, {})


def phase(index):
    return [record(number) for number in range(index * PHASE, (index + 1) * PHASE)]


def assert_complete_and_ordered(records, results):
    places = {int(one["value"]): (one["partition"], one["offset"]) for one in records}
    assert len(records) == len(results)
    assert places == {at: (one["partition"], one["offset"]) for at, one in enumerate(results)}
    by_key = defaultdict(list)
    for number in numbers(records):
        by_key[number % 40].append(number)
    assert [key for key, got in by_key.items() if key % 10 > 2 and got != sorted(got)] == []


def lose_first_stale_reply(interceptor):
    """Puts the rejected batches in doubt. Returns a list that then has the lost reply."""
    lost = []

    def hook(data):
        error = ProduceStreamResponse.FromString(data).produced.error
        if error.reason == REASON_STALE_PARTITIONS and not lost:
            lost.append(data)
            raise Abort(grpc.StatusCode.UNAVAILABLE)
        return data

    interceptor.on_response["ProduceStream"] = hook
    return lost


async def test_everything_open_follows_two_additions(intercepted, interceptor):
    library = intercepted
    await library.create_topic(2)
    await library.subscribe("queue", ordered_by_key=True)
    stream = SubscriptionConfig(kind="SUBSCRIPTION_KIND_STREAM")
    await library.admin("create_subscription", subscription="stream", config=stream)
    reader = await library.open("reader")
    consumers = [await library.consumer(), await library.consumer(subscription="stream")]
    await library.connect()  # A Python reader would share its new metadata with the producers.
    named = await library.open("producer", name="importer", batch_bytes_max=150)
    results = await store(named, phase(0))
    await library.connect()
    unnamed = await library.open("producer", linger_ms=100)
    await library.admin("alter_topic", config=TopicConfig(partitions=3))

    # The same batches have dedup ids that are stored and others that are not.
    stored = await store(unnamed, phase(0)[2::10] + phase(1)[2::10])
    repeats, fresh = stored[: PHASE // 10], stored[PHASE // 10 :]
    assert repeats == [result | {"duplicate": True} for result in results[2::10]]

    lost = lose_first_stale_reply(interceptor)
    results += await store(named, [one for one in phase(1) if "dedup_id" not in one])
    assert lost
    for index, result in enumerate(fresh):
        results.insert(PHASE + 10 * index + 2, result)

    growing = library.admin("alter_topic", config=TopicConfig(partitions=5))
    results += (await asyncio.gather(growing, store(unnamed, phase(2))))[1]
    results += await store(named, phase(3))
    assert {result["partition"] for result in results[::10]} == {1}
    assert {result["partition"] for result in results[-PHASE:]} == set(range(5))

    assert_complete_and_ordered(await read(reader, len(results)), results)
    assert_complete_and_ordered(await library.read_all(), results)
    ends = Counter(str(result["partition"]) for result in results)
    assert (await reader.call("positions"))["positions"] == ends
    for consumer in consumers:
        consumed = []
        for _ in results:
            consumed.append(await receive(consumer))
            await settle(consumer, consumed[-1], confirm=False)
        assert_complete_and_ordered(consumed, results)

    keyless = await store(named, [{"value": bytes(100)}] * 20)
    assert max(result["partition"] for result in keyless) >= 3


async def test_a_read_to_the_end_has_the_partitions_confirmed(intercepted, interceptor):
    confirmed = []

    def note(data):
        confirmed.append(GetMetadataRequest.FromString(data).confirm_partitions)

    await intercepted.create_topic(2)
    interceptor.on_request["GetMetadata"] = note
    await intercepted.read_all(partitions=[0])
    await intercepted.open("reader")
    assert not any(confirmed)
    await intercepted.read_all()
    assert any(confirmed)
