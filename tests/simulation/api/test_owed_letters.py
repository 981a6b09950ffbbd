"""Tests that waiting dead letters keep their destinations, block nothing, and can be discarded."""

import asyncio

import pytest

from node.delivery.dead_letters import series_transits
from node.delivery.queue.scheduling import room
from node.partition.queues import queue as queue_module
from node.partition.queues import requeuer
from node.v1.provisioning_pb2 import PreviewCallsRequest
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import routing_pb2 as routing
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import (
    AT_LEAST_ONCE,
    REJECT,
    bind,
    create,
    delete,
    outcomes,
    reject_new,
    restart,
    wait_reason,
    with_keys,
)
from tests.simulation.api.secured import refused
from tests.simulation.events.harness import events
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.policies.harness import set_policy

pytestmark = pytest.mark.longer


async def declare_exchanges(cluster):
    api = api_of(cluster).routing
    for name in "outer", "inner":
        request = routing.DeclareExchangeRequest(name=name, config={"type": "EXCHANGE_TYPE_FANOUT"})
        await api.declare_exchange(request, ANYONE)
    await bind(cluster, "outer", "audit")


async def bind_behind_both(cluster, queue):
    bindings = [{"source": "outer", "exchange": "inner"}, {"source": "inner", "queue": queue}]
    await api_of(cluster).routing.bind(routing.BindRequest(bindings=bindings), ANYONE)


async def owing_a_full_queue(cluster):
    audit = await declared(cluster, "audit")
    full = await declared(cluster, "full", length_max=2, **REJECT)
    await declare_exchanges(cluster)
    await bind_behind_both(cluster, "full")
    source = await declared(cluster, dead_letter_exchange="outer", **AT_LEAST_ONCE)
    await reject_new(source, *numbers(4))
    assert await outcomes(source, after_s=1) == dict(kept=2, waiting=2)
    return source, audit, full


async def discard(queue, **more):
    request = admin.CancelRecordsRequest(
        topic=queue.name, subscription="queue", waiting_dead_letters=True, **more
    )
    return (await queue.api.admin.cancel_records(request, ANYONE)).discarded_dead_letters


def machine_of(queue):
    return queue.cluster.brokers()[0].router.local(queue.group_id).store.machine


@pytest.mark.parametrize("exchange", ["outer", "inner"])
@with_api(nodes=1)
async def test_letters_wait_while_an_exchange_is_rebuilt(cluster, *, exchange):
    source, audit, full = await owing_a_full_queue(cluster)
    await source.api.routing.delete_exchange(routing.DeleteExchangeRequest(name=exchange), ANYONE)
    await restart(cluster)
    await declare_exchanges(cluster)
    assert await outcomes(source) == dict(kept=2, waiting=2)
    arrived = await full.values()
    await bind_behind_both(cluster, "full")
    assert await outcomes(source) == dict(kept=4)
    assert arrived + await full.values() == await audit.values() == numbers(4)


@pytest.mark.parametrize("name", ["full", "another"])
@with_api(nodes=1)
async def test_letters_wait_for_the_replacement_of_a_deleted_queue(cluster, *, name):
    source, audit, full = await owing_a_full_queue(cluster)
    await delete(full)
    replacement = await declared(cluster, name)
    assert await outcomes(source) == dict(kept=2, waiting=2)
    assert "was deleted" in await wait_reason(source)
    await bind(cluster, "inner", name)
    assert await outcomes(source) == dict(kept=4)
    assert await replacement.values() == numbers(2, 4)
    assert await audit.values() == numbers(4)


@with_api(nodes=1)
async def test_an_unbound_queue_is_owed_nothing(cluster):
    source, _, _ = await owing_a_full_queue(cluster)
    request = routing.UnbindRequest(bindings=[{"source": "inner", "queue": "full"}])
    await source.api.routing.unbind(request, ANYONE)
    assert await outcomes(source) == dict(kept=4)


async def is_warned(source, **call):
    request = PreviewCallsRequest(calls=[call])
    response = await source.api.provisioning.preview_calls(request, ANYONE)
    return any("have yet to reach" in text for text in response.impact.warnings)


@with_api(nodes=1)
async def test_a_preview_warns_if_an_owed_queue_leaves_the_route(cluster):
    source, _, _ = await owing_a_full_queue(cluster)
    assert await is_warned(source, delete_queue={"name": "full"})
    assert await is_warned(source, delete_exchange={"name": "inner"})
    assert await is_warned(source, unbind={"bindings": [{"source": "inner", "queue": "full"}]})
    assert not await is_warned(source, delete_queue={"name": "audit"})
    await discard(source)
    assert not await is_warned(source, delete_queue={"name": "full"})


@with_api(nodes=1)
async def test_the_wait_reason_says_when_deliveries_have_paused(cluster, *, monkeypatch):
    source, _, _ = await owing_a_full_queue(cluster)
    monkeypatch.setattr(queue_module, "LETTER_ROWS_MAX", 1)
    assert "deliveries have paused" in await wait_reason(source)


@with_api(nodes=1)
async def test_an_operator_discards_only_the_waiting_letters(cluster):
    source, _, full = await owing_a_full_queue(cluster)
    await source.publish(b"ready")
    with refused("BAD_REQUEST"):
        await discard(source, dedup_ids=["one"])
    assert await discard(source) == 2
    assert await discard(source) == 0
    assert await outcomes(source, after_s=2) == dict(kept=2, dropped=2)
    found = await events(source.api, queue="q")
    assert [(one.operation, one.messages) for one in found if one.messages] == [
        ("CancelRecords", 2)
    ]
    assert await source.values() == [b"ready"]
    assert await full.values() == numbers(2)
    await reject_new(source, b"later")
    assert await outcomes(source) == dict(kept=3, dropped=2)
    assert await full.values() == [b"later"]


@with_api(nodes=1)
async def test_letters_for_a_missing_topic_can_be_discarded(cluster):
    await create(cluster, "q", queue={"dead_letter_topic": "missing"})
    source = await declared(cluster, durable=True)
    await reject_new(source, *numbers(3))
    assert await outcomes(source, after_s=1) == dict(waiting=3)
    assert await discard(source) == 3
    assert await outcomes(source, after_s=0) == dict(dropped=3)


@pytest.mark.parametrize("by_expiry", [False, True])
@with_api(nodes=1)
async def test_many_waiting_letters_share_rows_and_stop_nothing(cluster, *, monkeypatch, by_expiry):
    monkeypatch.setattr(queue_module, "DEAD_LETTERS_MAX", 2)
    monkeypatch.setattr(room, "DEAD_LETTERS_MAX", 2)
    monkeypatch.setattr(requeuer, "SEPARATE_LETTER_ROWS_MAX", 2)
    failed = await declared(cluster, "failed")
    await bind(cluster, "amq.direct", "failed", key="b")
    source = await declared(cluster, dead_letter_exchange="amq.direct", **AT_LEAST_ONCE)
    if by_expiry:
        await set_policy(cluster, "^q$", message_ttl_ms=1)
    for record in with_keys("a" * 9 + "b"):
        await (source.publish(record) if by_expiry else reject_new(source, record))
        await asyncio.sleep(1)
    assert await outcomes(source, after_s=0) == dict(kept=1, waiting=9)
    assert [len(one.dead_letters) for one in machine_of(source).queues] == [2]
    await bind(cluster, "amq.direct", "failed", key="a")
    assert await outcomes(source) == dict(kept=10)
    assert await failed.values() == [b"9", *numbers(9)]


@with_api(nodes=1)
async def test_any_number_of_letters_pass_one_that_waits(cluster, *, monkeypatch):
    monkeypatch.setattr(series_transits, "SERIES_LETTERS_MAX", 3)
    failed = await declared(cluster, "failed")
    await bind(cluster, "amq.direct", "failed", key="b")
    source = await declared(cluster, dead_letter_exchange="amq.direct", **AT_LEAST_ONCE)
    await reject_new(source, *with_keys("a" + "b" * 20))
    assert await outcomes(source, after_s=1) == dict(kept=20, waiting=1)
    assert machine_of(failed).origins.count == 2
    await restart(cluster)
    await bind(cluster, "amq.direct", "failed", key="a")
    assert await outcomes(source) == dict(kept=21)
    assert await failed.values() == [*numbers(1, 21), b"0"]


@two_sites(nodes=1)
async def test_a_promotion_keeps_what_letters_owe_and_lets_later_ones_pass(source, standby):
    before = source.client.routing
    after = standby.client.routing
    await before.declare_queue("audit")
    await before.declare_queue("full", length_max=0, overflow="reject-publish")
    await before.declare_queue(
        "jobs",
        message_ttl_ms=1,
        dead_letter_exchange="amq.fanout",
        dead_letter_strategy="at-least-once",
        overflow="reject-publish",
    )
    for name in "audit", "full":
        await before.bind("amq.fanout", queue=name)
    await before.publish("", b"early", routing_key="jobs")
    await asyncio.sleep(2)
    await before.delete_queue("full")
    await standby.mirror()
    await standby.caught_up()
    await standby.promote()
    await after.publish("", b"late", routing_key="jobs")
    await asyncio.sleep(3)
    assert await standby.drain("audit") == [b"early", b"late"]
    await after.declare_queue("full")
    await after.bind("amq.fanout", queue="full")
    await asyncio.sleep(11)
    assert await standby.drain("full") == [b"early"]
    assert await standby.drain("audit") == []
