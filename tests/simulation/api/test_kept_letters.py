"""Tests that a queue keeps the dead letters that have nowhere to go, and goes on as usual."""

import asyncio

import pytest

from node.delivery.dead_letters import letter_pass
from node.partition.queues import kept_letters
from node.partition.queues import queue as queue_module
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as pb
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.kept import browsed, fail_each, state_of
from tests.simulation.api.letters import (
    AT_MOST_ONCE,
    REJECT,
    bind,
    create,
    delete,
    into,
    outcomes,
    reject_new,
    remnants,
    restart,
    wait_reason,
    with_keys,
)
from tests.simulation.policies.harness import set_policy

pytestmark = pytest.mark.longer


@pytest.mark.parametrize("reason", ["", "bad input", "rejected", "%expired", "%undeliverable"])
@with_api(nodes=1)
async def test_a_queue_without_a_target_keeps_its_letters(cluster, *, reason):
    queue = await declared(cluster)
    await queue.publish(b"bad", b"good")
    await queue.settle(await queue.get(), dead_letter={"reason": reason})
    assert await queue.values() == [b"good"]
    await asyncio.sleep(120)  # Consumed records are trimmed.
    await restart(cluster)
    assert await outcomes(queue) == dict(waiting=1)
    assert "no dead-letter target" in await wait_reason(queue)
    assert await browsed(queue) == [(b"bad", reason)]
    assert (await queue.info()).ready_messages == 0
    assert (await delete(queue)).deleted_messages == 1


@pytest.mark.parametrize(("is_amqp", "count"), [(False, 6), (True, 3)])
@with_api(nodes=1)
async def test_a_deletion_counts_all_messages_except_for_amqp(cluster, *, is_amqp, count):
    queue = await declared(cluster)
    await fail_each(queue, [b"kept", b"kept"])
    await queue.publish(b"held", b"a", b"b", b"c")
    await queue.get()
    owner = queue.api.queues.new_owner(pytest.fail) if is_amqp else None
    request = pb.DeleteQueueRequest(name=queue.name)
    assert (await queue.api.queues.delete_queue(request, ANYONE, owner)).deleted_messages == count


@with_api(nodes=3)
async def test_exhausted_messages_are_kept_through_a_failover(cluster):
    queue = await declared(cluster, delivery_limit=1)
    await queue.publish(*numbers(3))
    for _ in range(2):
        await queue.settle(await queue.get(3, wait_ms=1_000), retry={"delay_ms": 0})
    await queue.avoid_leader().stop()
    assert await outcomes(queue) == dict(waiting=3)
    assert [value for value, _ in await browsed(queue)] == numbers(3)


@pytest.mark.parametrize(
    ("settings", "letter"),
    [({}, {"discard": True}), (into("q"), {"discard": True}), (AT_MOST_ONCE, {"reason": "bad"})],
)
@with_api(nodes=1)
async def test_a_letter_is_discarded_on_request(cluster, *, settings, letter):
    queue = await declared(cluster, **settings)
    await queue.publish(b"bad")
    await queue.settle(await queue.get(), dead_letter=letter)
    assert await outcomes(queue) == dict(dropped=1)
    assert await queue.values() == []


@pytest.mark.parametrize("limit", [{"message_ttl_ms": 1}, {"length_max": 0}])
@with_api(nodes=1)
async def test_a_limit_without_a_target_discards(cluster, *, limit):
    queue = await declared(cluster, **limit)
    await queue.publish(*numbers(3))
    assert await outcomes(queue) == dict(dropped=3)


@pytest.mark.parametrize("target", [{}, into("missing")])
@with_api(nodes=1)
async def test_letters_count_toward_no_length_limit(cluster, *, target):
    queue = await declared(cluster, length_max=2, length_bytes_max=2, **REJECT, **target)
    for _ in range(3):
        await reject_new(queue, b"a", b"b")
    assert await outcomes(queue) == dict(waiting=6)
    assert await queue.publish(b"c", b"d") == [True, True]
    assert (await queue.info()).account.kept_dead_letters == 6


@pytest.mark.exhaustive
@pytest.mark.parametrize("idle_s", [0, 900])
@with_api(nodes=1)
async def test_kept_letters_move_on_once_there_is_a_target(cluster, *, idle_s):
    queue = await declared(cluster)
    dead = await declared(cluster, "dead")
    await fail_each(queue, numbers(5))
    await asyncio.sleep(idle_s)
    await set_policy(cluster, "^q$", **into("dead"))
    await asyncio.sleep(15)
    assert await dead.values() == numbers(5)
    assert await outcomes(queue) == dict(kept=5)
    assert state_of(queue)[1].given_up_records == 5


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_a_subscription_passes_its_letters_to_a_new_dead_letter_topic(cluster):
    await create(cluster, "q")
    queue = await declared(cluster, durable=True)
    dead = await declared(cluster, "dead")
    await fail_each(queue, numbers(3))
    await asyncio.sleep(300)
    config = {"dead_letter_topic": "dead"}
    request = admin.AlterSubscriptionRequest(topic="q", name="queue", config=config)
    await queue.api.admin.alter_subscription(request, ANYONE)
    await asyncio.sleep(15)
    assert await dead.values() == numbers(3)


@pytest.fixture
def few_rows(monkeypatch):
    monkeypatch.setattr(letter_pass, "WAITING_ROWS_MAX", 2)
    monkeypatch.setattr(letter_pass, "SENT_ROWS_MAX", 6)
    monkeypatch.setattr(queue_module, "LETTER_ROWS_MAX", 14)
    monkeypatch.setattr(kept_letters, "DETAILED_ROWS_MAX", 1)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("few_rows")
@pytest.mark.parametrize("obstacle", ["no route", "full", "no topic"])
@with_api(nodes=1)
async def test_any_number_of_letters_waits_without_stopping_the_queue(cluster, *, obstacle):
    if obstacle == "no topic":
        await create(cluster, "q", queue={"dead_letter_topic": "dead"})
        queue = await declared(cluster, durable=True)
    else:
        queue = await declared(cluster, **into("dead"))
    if obstacle == "full":
        await declare_full(cluster)
    await fail_each(queue, numbers(40))
    await restart(cluster)
    assert await outcomes(queue) == dict(waiting=40)
    assert state_of(queue)[1].row_count < 6
    if obstacle == "full":
        await set_policy(cluster, "^dead$", length_max=100, **REJECT)
    dead = await declared(cluster, "dead")
    assert await outcomes(queue, after_s=30) == dict(kept=40)
    assert sorted(await dead.values(), key=int) == numbers(40)


async def declare_full(cluster):
    await set_policy(cluster, "^dead$", length_max=0, **REJECT)
    await declared(cluster, "dead")


@pytest.mark.usefixtures("few_rows")
@with_api(nodes=1)
async def test_letters_without_a_route_hold_up_no_kept_ones(cluster):
    queue = await declared(cluster, dead_letter_exchange="amq.direct")
    dead = await declared(cluster, "dead")
    await fail_each(queue, with_keys("aaaa" + "ab" * 10))
    await bind(cluster, "amq.direct", "dead", key="b")
    assert await outcomes(queue) == dict(kept=10, waiting=14)
    assert len(await dead.values()) == 10


@pytest.mark.exhaustive
@pytest.mark.usefixtures("few_rows")
@with_api(nodes=1)
async def test_one_full_destination_of_two_neither_stops_the_queue_nor_loses_its_copies(cluster):
    await declare_full(cluster)
    audit = await declared(cluster, "audit")
    await bind(cluster, "amq.fanout", "dead", "audit")
    queue = await declared(cluster, dead_letter_exchange="amq.fanout")
    await fail_each(queue, numbers(30))
    assert await outcomes(queue, after_s=600) == dict(waiting=30)
    assert await audit.values() == numbers(30)
    await set_policy(cluster, "^dead$", length_max=100, **REJECT)
    assert await outcomes(queue, after_s=30) == dict(kept=30)
    assert await (await declared(cluster, "dead")).values() == numbers(30)


@pytest.mark.parametrize(("target", "stays"), [({}, False), (into("missing"), True)])
@with_api(nodes=1)
async def test_only_letters_with_a_target_outlast_an_expiring_queue(cluster, *, target, stays):
    queue = await declared(cluster, idle_expiry_ms=5_000, **target)
    await reject_new(queue, b"bad")
    await asyncio.sleep(30)
    assert not await queue.exists()
    assert bool(remnants(cluster)) == stays


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_kept_letters_hold_only_their_own_batches_until_they_are_purged(cluster):
    queue = await declared(cluster)
    await reject_new(queue, b"bad")
    for value in numbers(20):
        await queue.publish(value)
    await queue.drain()
    await queue.api.queues.purge_queue(pb.PurgeQueueRequest(name="q"), ANYONE)
    await asyncio.sleep(120)
    machine, state = state_of(queue)
    assert (machine.count_records(), state.settled.floor) == (1, 21)
    request = admin.CancelRecordsRequest(topic="q", subscription="queue", waiting_dead_letters=True)
    assert (await queue.api.admin.cancel_records(request, ANYONE)).discarded_dead_letters == 1
    assert await outcomes(queue, after_s=120) == dict(dropped=1)
    assert state_of(queue)[0].count_records() == 0


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_retention_spares_kept_letters_and_a_deletion_of_records_does_not(cluster):
    await create(cluster, "q", retention_ms=60_000)
    queue = await declared(cluster, durable=True)
    await fail_each(queue, numbers(3))
    assert await outcomes(queue, after_s=600) == dict(waiting=3)
    request = admin.DeleteRecordsRequest(topic="q", before=[{"partition": 0, "offset": 2}])
    await api_of(cluster).admin.delete_records(request, ANYONE)
    assert await outcomes(queue) == dict(waiting=1, dropped=2)
    assert await browsed(queue) == [(b"2", "r2")]


@with_api(nodes=1)
async def test_a_seek_back_delivers_kept_letters_again(cluster):
    await create(cluster, "q")
    queue = await declared(cluster, durable=True)
    await fail_each(queue, numbers(3))
    await asyncio.sleep(1)
    request = admin.SeekRequest(topic="q", subscription="queue", start={"offset": 1})
    await queue.api.admin.seek(request, ANYONE)
    assert await queue.values() == numbers(1, 3)
    assert await outcomes(queue) == dict(waiting=1)


@with_api(nodes=1)
async def test_a_letter_that_every_destination_filters_out_is_kept_without_retries(cluster):
    await create(cluster, "picky", queue={"subject_filter": "a"})
    await bind(cluster, "amq.fanout", "picky")
    queue = await declared(cluster, dead_letter_exchange="amq.fanout")
    await reject_new(queue, *with_keys("abb"))
    assert await outcomes(queue, after_s=1) == dict(kept=1, waiting=2)
    _, state = state_of(queue)
    await asyncio.sleep(120)
    assert state.kept_letters.resumed_records == 0
    assert [value for value, _ in await browsed(queue)] == [b"1", b"2"]
