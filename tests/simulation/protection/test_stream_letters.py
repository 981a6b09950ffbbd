"""Previews and protection count the dead letters that wait in a stream subscription."""

import asyncio

import pytest

from quorumq.errors import QuorumqError
from tests.conformance.delivery_backends import with_client
from tests.conformance.failing_streams import Worker, fill, set_up, until_positions
from tests.conformance.stream_readers import STREAM, TOPIC
from tests.simulation.protection.harness import (
    ANYWAY,
    bodies,
    filled,
    protect,
    protected_review,
    refused,
)

alone = with_client(nodes=1)


async def with_waiting_letters(client, count):
    await set_up(client, failed_attempts_max=1, dead_letter_topic="missing")
    await fill(client, 0, count, bad=range(count))
    async with Worker(client):
        await asyncio.sleep(2)


async def send_to_review(client, **options):
    await client.admin.alter_subscription(TOPIC, STREAM, dead_letter_topic="review", **options)


@alone
async def test_they_do_not_push_out_a_protected_backlog(_cluster, client):
    await protected_review(client)
    await with_waiting_letters(client, 3)
    with refused():
        await send_to_review(client, **ANYWAY)


@alone
async def test_those_that_fit_move_on(_cluster, client):
    await protected_review(client)
    await with_waiting_letters(client, 2)
    await send_to_review(client, **ANYWAY)
    async with Worker(client):
        await until_positions(client, [2])
    assert await bodies(client, "review") == [b"review"] * 4 + [b"bad"] * 2


@alone
async def test_pushing_out_other_messages_needs_consent(_cluster, client):
    await filled(client, "review", 4, length_max=6)
    await with_waiting_letters(client, 5)
    with pytest.raises(QuorumqError, match="3 messages"):
        await send_to_review(client)
    await send_to_review(client, **ANYWAY)


@alone
async def test_a_lower_limit_counts_those_that_wait_for_a_consumer(_cluster, client):
    await filled(client, "review", 4)
    await with_waiting_letters(client, 5)
    await send_to_review(client)
    with pytest.raises(QuorumqError, match="3 messages"):
        await client.policies.set_policy("short", "^review$", length_max=6)


@alone
async def test_a_new_target_does_not_discard_protected_ones(_cluster, client):
    await with_waiting_letters(client, 5)
    await protect(client, name=TOPIC)
    with refused():
        await client.admin.create_topic("missing", retention_ms=1_000)
    with refused():
        await filled(client, "missing", 0, length_max=2)
    await client.admin.create_topic("missing")
