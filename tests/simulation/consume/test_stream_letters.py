"""What happens to a stream between the moment that it gives a record up and its stored letter."""

from __future__ import annotations

import asyncio

import pytest

from node.delivery.dead_letters.storing import LetterStore
from quorumq.errors import QuorumqError
from tests.conformance.delivery_backends import with_client
from tests.conformance.failing_streams import (
    LETTERS,
    Worker,
    cancel,
    fill,
    positions,
    set_up,
    until,
    until_positions,
)
from tests.conformance.stream_readers import STREAM, TOPIC
from tests.simulation.consume.failures_harness import leader_of, letter_places

alone = with_client(nodes=1, until_s=600)


def waiting_letters(cluster):
    local, subscription_id = leader_of(cluster)
    return local.store.machine.failures.of(subscription_id).letters()


class DelayedReplies:
    """Withholds the news that a batch of letters is stored, until `released` is set."""

    def __init__(self, monkeypatch):
        self.stored = asyncio.Event()
        self.released = asyncio.Event()
        store = LetterStore.store

        async def delayed(*arguments):
            response = await store(*arguments)
            self.stored.set()
            await self.released.wait()
            return response

        monkeypatch.setattr(LetterStore, "store", delayed)


@alone
async def test_a_cancelled_letter_among_waiting_ones_repeats_no_other(cluster, client):
    await set_up(client, failed_attempts_max=1, dead_letter_topic=LETTERS)
    await client.admin.delete_topic(LETTERS)
    await fill(client, 0, 4, bad=range(4))
    async with Worker(client):
        await until(lambda: len(waiting_letters(cluster)) == 4)
        await cancel(client, 1)
        await client.admin.create_topic(LETTERS, partitions=1)
        await until_positions(client, [4])
    assert await letter_places(client) == [(0, 0), (0, 2), (0, 3)]


@alone
async def test_a_full_disk_delays_a_letter_and_skips_nothing(cluster, client):
    await set_up(client, failed_attempts_max=2, dead_letter_topic=LETTERS)
    await fill(client, 0, 3, bad=[1])
    (node,) = cluster.nodes.values()
    node.disk.full = True
    async with Worker(client) as worker:
        await asyncio.sleep(30)
        assert await positions(client) == [1]
        node.disk.full = False
        await until_positions(client, [3])
    assert await letter_places(client) == [(0, 1)]
    assert (worker.failures, worker.handled) == ({(0, 1): 2}, {(0, 0): 1, (0, 2): 1})


@pytest.mark.parametrize("change", ["seek", "new subscription"])
@alone
async def test_a_late_reply_skips_no_replayed_record(_cluster, client, *, monkeypatch, change):
    replies = DelayedReplies(monkeypatch)
    await set_up(client, failed_attempts_max=1, dead_letter_topic=LETTERS)
    await fill(client, 0, 2, bad=[0])
    async with Worker(client):
        await replies.stored.wait()
    if change == "seek":
        await client.admin.seek(TOPIC, STREAM, "earliest")
    else:
        await client.admin.delete_subscription(TOPIC, STREAM)
        settings = {"failed_attempts_max": 1, "dead_letter_topic": LETTERS}
        await client.admin.create_subscription(
            TOPIC, STREAM, kind="stream", start="earliest", **settings
        )
    async with Worker(client) as second:
        await until(lambda: second.failures)
        await asyncio.sleep(2)
        replies.released.set()
        await until_positions(client, [2])
    assert await letter_places(client) == [(0, 0), (0, 0)]


@alone
async def test_letters_follow_a_new_topic_while_earlier_ones_move(cluster, client, *, monkeypatch):
    replies = DelayedReplies(monkeypatch)
    await client.admin.create_topic("former")
    await set_up(client, failed_attempts_max=1, dead_letter_topic="former")
    await fill(client, 0, 1, bad=[0])
    async with Worker(client):
        await replies.stored.wait()
        await client.admin.alter_subscription(TOPIC, STREAM, dead_letter_topic=LETTERS)
        await fill(client, 0, 1, bad=[0])
        await until(lambda: len(waiting_letters(cluster)) == 2)
        replies.released.set()
        await until_positions(client, [2])
    assert await letter_places(client) == [(0, 1)]


@alone
async def test_a_transaction_commits_no_position_past_a_waiting_letter(cluster, client):
    await set_up(client, dead_letter_topic="missing")
    await fill(client, 0, 2)
    async with client.consumer(TOPIC, STREAM) as consumer:
        first, second = [await anext(consumer) for _ in range(2)]
        first.dead_letter()
        await until(lambda: waiting_letters(cluster))
        with pytest.raises(QuorumqError, match="TRANSACTION_ABORTED"):
            async with client.transaction() as transaction:
                transaction.ack(second)
    assert await positions(client) == [0]
    assert waiting_letters(cluster)


@alone
async def test_letters_move_once_although_their_partitions_are_rebalanced(
    _cluster, client, *, monkeypatch
):
    replies = DelayedReplies(monkeypatch)
    await set_up(client, 2, failed_attempts_max=1, dead_letter_topic=LETTERS)
    for partition in range(2):
        await fill(client, partition, 3, bad=[1])
    async with Worker(client) as first:
        await replies.stored.wait()
        async with Worker(client) as second:
            await asyncio.sleep(60)
            assert await positions(client) == [1, 1]
            replies.released.set()
            await until_positions(client, [3, 3])
    assert await letter_places(client) == [(0, 1), (1, 1)]
    assert (first.failures.total(), second.failures.total()) == (2, 0)
    assert second.handled, "a partition has moved"
