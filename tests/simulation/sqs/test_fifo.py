"""Checks the order and the deduplication of FIFO queues."""

import asyncio
import hashlib

import pytest

from node.delivery.queue.scheduling import key_order
from tests.simulation.clocks.harness import restart
from tests.simulation.sqs.harness import FIFO, bodies, fails, with_sqs

QUEUE = "jobs.fifo"


async def send_all(sqs, *texts):
    """Sends each text to the group that its first letter names."""
    entries = [{"MessageBody": text, "MessageGroupId": text[0]} for text in texts]
    return (await sqs.batch("SendMessage", QUEUE, entries))["Successful"]


@with_sqs
async def test_a_group_is_blocked_while_any_of_its_messages_is_in_flight(sqs):
    await sqs.create(QUEUE, **FIFO, VisibilityTimeout=5)
    sent = await send_all(sqs, "a1", "a2", "a3", "b1")
    numbers = [one["SequenceNumber"] for one in sent]
    assert numbers == sorted(set(numbers), key=int)
    a1, a2 = await sqs.receive(QUEUE, 2)
    assert bodies([a1, a2]) == ["a1", "a2"]
    assert a2["MessageId"] == sent[1]["MessageId"]
    assert a2["Attributes"]["SequenceNumber"] == numbers[1]
    assert a2["Attributes"]["MessageDeduplicationId"] == hashlib.sha256(b"a2").hexdigest()
    await sqs.delete(QUEUE, a1)
    assert bodies(await sqs.receive(QUEUE, VisibilityTimeout=60)) == ["b1"]
    await asyncio.sleep(6)
    with fails("InvalidParameterValue", "receipt handle has expired"):
        await sqs.delete(QUEUE, a2)
    assert bodies(await sqs.receive(QUEUE)) == ["a2", "a3"]


@pytest.mark.exhaustive
@with_sqs
async def test_a_duplicate_gets_the_answer_of_its_original_for_five_minutes(sqs):
    await sqs.create(QUEUE, **FIFO)
    original = await sqs.send(QUEUE, "a", MessageGroupId="g")
    assert bodies(await sqs.drain(QUEUE)) == ["a"]
    await asyncio.sleep(290)
    assert await sqs.send(QUEUE, "a", MessageGroupId="other") == original
    digest = hashlib.sha256(b"a").hexdigest()
    await sqs.send(QUEUE, "b", MessageGroupId="g", MessageDeduplicationId=digest)
    assert await sqs.counts(QUEUE) == (0, 0, 0)
    await asyncio.sleep(15)
    again, twin = await send_all(sqs, "a", "a")
    assert original["MessageId"] != again["MessageId"] == twin["MessageId"]
    assert [one["MessageId"] for one in await sqs.drain(QUEUE)] == [again["MessageId"]]


@with_sqs
async def test_the_scope_of_deduplication_can_be_the_group(sqs):
    await sqs.create(QUEUE, FifoQueue=True, DeduplicationScope="messageGroup")
    for body, group in (("1", "a" * 128), ("2", "b"), ("3", "a" * 128)):
        await sqs.send(QUEUE, body, MessageGroupId=group, MessageDeduplicationId="d" * 128)
    messages = await sqs.drain(QUEUE)
    assert sorted(bodies(messages)) == ["1", "2"]
    assert messages[0]["Attributes"]["MessageDeduplicationId"] == "d" * 128


@with_sqs
async def test_messages_of_different_partitions_never_share_an_id(sqs):
    await sqs.create_topic(QUEUE, partitions=4, dedup_window_ms=300_000)
    await sqs.create(QUEUE, **FIFO)
    for group in "abcdef":
        await sqs.send(QUEUE, group, MessageGroupId=group, MessageDeduplicationId="same")
    ids = [message["MessageId"] for message in await sqs.drain(QUEUE)]
    assert len(set(ids)) == len(ids) > 1


@with_sqs
async def test_fifo_parameters_are_checked(sqs):
    await sqs.create(QUEUE, FifoQueue=True, DelaySeconds=5)
    good = {"MessageBody": "a", "MessageGroupId": "g", "MessageDeduplicationId": "d"}
    for change in ({"MessageGroupId": None}, {"MessageDeduplicationId": None}, {"DelaySeconds": 1}):
        with fails("InvalidParameterValue"):
            await sqs.batch("SendMessage", QUEUE, [good, good | change])
    with fails("MissingParameter"):
        await sqs.call("SendMessage", QUEUE, **good | {"MessageGroupId": None})
    for group in ("", "a b", "a" * 129):
        with fails("InvalidParameterValue", "MessageGroupId"):
            await sqs.call("SendMessage", QUEUE, **good | {"MessageGroupId": group})
    await sqs.call("SendMessage", QUEUE, **good, DelaySeconds=0)
    assert await sqs.counts(QUEUE) == (0, 0, 1)


@pytest.mark.longer
@with_sqs(nodes=3)
async def test_an_attempt_id_repeats_a_receive_through_any_node(sqs):
    await sqs.create(QUEUE, **FIFO, VisibilityTimeout=4)
    await send_all(sqs, "a1", "a2", "b1")
    first = await sqs.receive(QUEUE, 2, ReceiveRequestAttemptId="x" * 128)
    await asyncio.sleep(3)
    assert await sqs.on(2).receive(QUEUE, 2, ReceiveRequestAttemptId="x" * 128) == first
    await asyncio.sleep(3)  # The repeat has restarted the timeout.
    assert bodies(await sqs.on(3).receive(QUEUE, ReceiveRequestAttemptId="y")) == ["b1"]


@pytest.mark.longer
@with_sqs(nodes=3)
async def test_order_and_deduplication_survive_a_failover_with_several_partitions(sqs):
    await sqs.create_topic("other.fifo")
    with fails("InvalidParameterValue", "has no dedup_window_ms"):
        await sqs.create("other.fifo", **FIFO)
    await sqs.create_topic(QUEUE, partitions=3, dedup_window_ms=300_000)
    await sqs.create(QUEUE, **FIFO)
    texts = [f"{group}{number}" for number in range(4) for group in "abcde"]
    sent = await send_all(sqs, *texts[:10])
    sqs = await sqs.crash_leader(QUEUE)
    assert await send_all(sqs, *texts[:10]) == sent
    await send_all(sqs, *texts[10:])
    received = bodies(await sqs.drain(QUEUE))
    assert sorted(received, key=lambda text: text[0]) == sorted(texts)


async def receive_all(sqs, count):
    received = []
    while len(received) < count:
        messages = await sqs.receive(QUEUE, 10, WaitTimeSeconds=20)
        assert messages
        for message in messages:
            await sqs.delete(QUEUE, message)
        received += bodies(messages)
    return received


@pytest.mark.parametrize("lower_s", [0, 3])
@with_sqs
async def test_a_lower_delay_holds_back_only_the_groups_with_delayed_messages(sqs, *, lower_s):
    await sqs.create(QUEUE, **FIFO, DelaySeconds=10)
    await send_all(sqs, "a1", "a2")
    await sqs.set(QUEUE, DelaySeconds=str(lower_s))
    await send_all(sqs, "a3", "b1", "a4", "b2")
    assert await receive_all(sqs, 2) == ["b1", "b2"]
    assert await sqs.receive(QUEUE, 10, WaitTimeSeconds=5) == []
    assert await receive_all(sqs, 4) == ["a1", "a2", "a3", "a4"]


@pytest.mark.longer
@pytest.mark.parametrize("nodes", [1, 3])
@with_sqs
async def test_a_new_leader_keeps_the_order_of_a_group_with_different_delays(sqs, *, nodes):
    await sqs.create(QUEUE, **FIFO)
    for number, delay_s in enumerate((15, 0, 18, 2)):
        await sqs.set(QUEUE, DelaySeconds=str(delay_s))
        await send_all(sqs, f"a{number}")
    assert await sqs.receive(QUEUE, 10, WaitTimeSeconds=1) == []
    await restart(sqs.cluster)
    assert await receive_all(sqs.on(1), 4) == ["a0", "a1", "a2", "a3"]


@pytest.mark.longer
@with_sqs
async def test_the_order_holds_if_the_waiting_messages_fill_the_key_index(sqs, *, monkeypatch):
    monkeypatch.setattr(key_order, "KEY_GROUPS_MAX", 50)
    await sqs.create(QUEUE, **FIFO)
    for number, delay_s in enumerate((5, 0)):
        await sqs.set(QUEUE, DelaySeconds=str(delay_s))
        for first in range(0, 60, 10):
            groups = range(first, first + 10)
            entries = [{"MessageBody": f"{n} {number}", "MessageGroupId": str(n)} for n in groups]
            await sqs.batch("SendMessage", QUEUE, entries)
    received = await receive_all(sqs, 120)
    assert all(received.index(f"{n} 0") < received.index(f"{n} 1") for n in range(60))
