"""A move takes the waiting messages of one queue elsewhere, and can replace the body of one."""

import asyncio

import pytest

from node.delivery.dead_letters import redrive_sources
from node.partition.commands import UNSTAMPED, Redrive
from node.partition.queues.redrives import Redrives
from quorumq.errors import InvalidRequest, NotFound
from quorumq.records import RecordOptions
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import errors_pb2
from tests.conformance.delivery_backends import with_client
from tests.simulation.api.secured import TOPIC, refused, secured
from tests.simulation.consume.move_harness import backlog, finished, move_request
from tests.simulation.consume.redrive_harness import FAILED, SUCCEEDED, leading

pytestmark = pytest.mark.longer
ITSELF = "orders", "workers"


async def orders(client, count, *, placement="dedicated", workers=None, **slow):
    """Creates `orders` with the queues `workers` and `mail`, and the queue `slow`."""
    await client.admin.create_topic("orders", placement=placement, dedup_window_ms=60_000)
    await client.admin.create_subscription("orders", "workers", kind="queue", **workers or {})
    await client.admin.create_subscription("orders", "mail", kind="queue")
    await client.routing.declare_queue("slow", **slow)
    sent = [b"%d" % number for number in range(count)]
    for number, value in enumerate(sent):
        key = b"odd" if number % 2 else b"even"
        await client.send("orders", value, key=key, headers={"n": number}, dedup_id=f"id{number}")
    return sent


async def moved(client, **wanted):
    operation = await finished(client, move_request(**wanted))
    assert operation.state == SUCCEEDED, operation
    return operation.steps_done


@pytest.mark.parametrize("placement", ["shared", "dedicated"])
@with_client(nodes=1)
async def test_each_selection_moves_its_messages_of_one_queue(cluster, client, *, placement):
    sent = await orders(client, 10, placement=placement)
    assert await moved(client, dry_run=True) == 10
    assert await moved(client, at=[8, 3]) == 2
    assert await moved(client, dedup_ids=["id5"]) == 1
    assert await moved(client, filter="headers.n == 6") == 1
    assert await moved(client, key=b"odd", max_records=2) == 2
    assert await backlog(client, *ITSELF) == [b"0", b"2", b"4", b"9"]
    assert await moved(client) == 4
    assert await moved(client) == 0
    again = await finished(client, move_request(at=[3]))
    assert again.error.reason == errors_pb2.REASON_RECORD_NOT_FOUND
    assert b"".join(await backlog(client, "slow")) == b"3856170249"
    assert await backlog(client, "orders", "mail") == sent
    assert not await client.pull(*ITSELF, wait_ms=500)


@with_client(nodes=1)
async def test_only_what_waits_in_the_queue_moves(cluster, client):
    await orders(client, 8, workers={"filter": 'key == "odd"'})
    given_up, held = await client.pull(*ITSELF, 2, wait_ms=1_000, lease_ms=600_000)
    await client.settle([given_up.receipt], "dead_letter")
    for_mail = {"subscription": "mail", "to": ("orders", "mail"), "at": [7], "value": b"new"}
    assert await moved(client, **for_mail) == 1
    operation = await finished(client, move_request())
    assert (operation.state, operation.steps_done) == (FAILED, 2)
    assert "a consumer holds" in operation.error.message
    await client.settle([held.receipt])
    assert await backlog(client, "slow") == [b"5", b"7"]
    assert await backlog(client, *ITSELF) == [b"1"]


@with_client(nodes=1)
async def test_health_reports_only_a_failure_that_leaves_work(cluster, client):
    async def failures():
        problems = (await client.admin.get_cluster()).problems
        return [one.operation_id for one in problems if one.kind == "operation_failed"]

    await orders(client, 3)
    given_up, _ = await client.pull(*ITSELF, 2, wait_ms=1_000, lease_ms=600_000)
    await client.settle([given_up.receipt], "dead_letter")
    for offset, text in (0, "dlq redrive --value-file"), (1, "a consumer holds"):
        operation = await finished(client, move_request(to=ITSELF, at=[offset], value=b"new"))
        assert operation.error.message.startswith("The body was not replaced")
        assert text in operation.error.message
    assert (await finished(client, move_request(at=[99]))).state == FAILED
    assert await failures() == []
    unfinished = await finished(client, move_request())
    assert await failures() == [unfinished.operation_id]


@with_client(nodes=1)
async def test_a_delay_and_a_ttl_end_when_they_would_have(cluster, client):
    await orders(client, 0)
    await client.send("orders", b"later", options=RecordOptions(delay_ms=20_000))
    await client.send("orders", b"brief", options=RecordOptions(ttl_ms=15_000))
    await asyncio.sleep(10)
    assert await moved(client) == 2
    await asyncio.sleep(6)
    assert not await client.pull("slow", "queue", 2, wait_ms=1_000)
    (due,) = await client.pull("slow", "queue", 2, wait_ms=5_000)
    assert due.record.value == b"later"


@with_client(nodes=1)
async def test_a_full_queue_gets_the_first_messages(cluster, client):
    sent = await orders(client, 6, length_max=4)
    operation = await finished(client, move_request())
    assert (operation.error.reason, operation.steps_done) == (errors_pb2.REASON_QUOTA, 4)
    assert await backlog(client, "slow") == sent[:4]
    assert await backlog(client, *ITSELF) == sent[4:]


@with_client(nodes=1)
async def test_a_paused_and_protected_queue_is_corrected_and_moved(cluster, client):
    await orders(client, 4)
    await client.admin.alter_topic("orders", protected=True)
    await client.admin.alter_subscription(*ITSELF, paused=True)
    await client.admin.alter_subscription("slow", "queue", paused=True)
    assert await moved(client, to=ITSELF, at=[1], value=b"new") == 1
    assert await moved(client, key=b"even") == 2
    assert not await client.pull(*ITSELF, wait_ms=500)
    assert not await client.pull("slow", "queue", wait_ms=500)
    await client.admin.alter_subscription(*ITSELF, paused=False)
    pulled = [await client.pull(*ITSELF, wait_ms=1_000) for _ in range(3)]
    assert [one.record.value for batch in pulled for one in batch] == [b"3", b"new"]
    assert await backlog(client, "slow") == [b"0", b"2"]


@with_client(nodes=1)
async def test_bad_requests_are_refused(cluster, client):
    await orders(client, 0)
    with pytest.raises(NotFound):
        await moved(client, to=("missing", "queue"))
    for wrong, text in (
        ({"to": ITSELF}, "has these messages already"),
        ({"to": ("orders", "mail"), "at": [0], "value": b""}, "has these messages already"),
        ({"to": ("", "")}, "needs a subscription and a destination"),
        ({"filter": "key =="}, "filter"),
        ({"value": b"", "at": [0, 1]}, "one record"),
        ({"value": bytes(65_537), "at": [0]}, "65536 are allowed"),
    ):
        with pytest.raises(InvalidRequest, match=text):
            await moved(client, **wrong)


@with_client(nodes=1)
async def test_a_destination_that_fits_the_namespace_of_the_source_is_refused(cluster, client):
    await orders(client, 0)
    for name in "jobs", "slow":
        await client.routing.declare_queue(name, namespace="prod")
    jobs = {"topic": "prod/jobs", "subscription": "queue"}
    with pytest.raises(InvalidRequest, match="write prod/slow or default/slow"):
        await moved(client, **jobs, to=("slow", "queue"))
    await client.routing.declare_queue("only", namespace="prod")
    with pytest.raises(InvalidRequest, match="needs its namespace: write prod/only"):
        await moved(client, **jobs, to=("only", "queue"))
    for destination in ("prod/slow", "queue"), ("default/slow", "queue"), ITSELF:
        await client.send("prod/jobs", b"job")
        await moved(client, **jobs, to=destination)
        assert await backlog(client, *destination) == [b"job"]


@with_client(nodes=1)
async def test_a_waiting_message_is_corrected_once_for_its_queue(cluster, client):
    sent = await orders(client, 3)
    request = move_request(to=ITSELF, at=[1], value=b"secret")
    assert (await finished(client, request)).steps_done == 1
    assert (await finished(client, request)).error.reason == errors_pb2.REASON_RECORD_NOT_FOUND
    assert await backlog(client, "orders", "mail") == sent
    pulled = []
    while batch := await client.pull(*ITSELF, 10, wait_ms=1_000):
        pulled += [one.record for one in batch]
    assert [one.value for one in pulled] == [b"0", b"2", b"secret"]
    assert (pulled[2].key, pulled[2].headers[0].value) == (b"odd", 1)
    traced = await client.admin.trace("orders", 0, 3)
    (copy,) = traced.traces
    assert (copy.origin.kind, copy.origin.offset) == (admin.ORIGIN_KIND_MOVE, 1)
    assert "replaced its body" in copy.notes[0]
    assert "taken by a move" in str(traced.originals[0])


@pytest.mark.parametrize("target", ["failed", ""])
@with_client(nodes=1)
async def test_a_redrive_corrects_one_dead_letter(cluster, client, *, target):
    await client.admin.create_topic("failed")
    sent = await orders(client, 2, workers={"dead_letter_topic": target})
    pulled = await client.pull(*ITSELF, 2, wait_ms=1_000)
    await client.settle([one.receipt for one in pulled], "dead_letter")
    await asyncio.sleep(2)
    selection = {"dead_letter_topic": target or "orders", "records": [{"offset": 1}]}
    kept_by = "" if target else "workers"
    request = admin.RedriveRequest(selection=selection, kept_by=kept_by, value=b"new")
    assert (await finished(client, request)).steps_done == 1
    assert (await finished(client, request)).error.reason == errors_pb2.REASON_RECORD_NOT_FOUND
    (fixed,) = await client.pull(*ITSELF, 10, wait_ms=1_000)
    assert (fixed.record.value, fixed.record.key) == (b"new", b"odd")
    assert fixed.record.headers == pulled[1].record.headers
    assert await backlog(client, "orders", "mail") == sent


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_ordered", [False, True])
@with_client(nodes=3)
async def test_a_busy_consumer_gets_only_what_stays(cluster, client, *, is_ordered, monkeypatch):
    monkeypatch.setattr(redrive_sources, "_STEP_RECORDS", 3)
    sent = await orders(client, 200, workers={"ordered_by_key": is_ordered})
    operation = await client.admin._start_redrive(move_request(max_records=60))
    processed = []
    while pulled := await client.pull(*ITSELF, 1, wait_ms=2_000):
        processed.append(pulled[0].record.value)
        await client.settle([pulled[0].receipt])
        await asyncio.sleep(0.004)
    arrived = await backlog(client, "slow")
    assert (await client.admin.get_operation(operation.operation_id)).steps_done == len(arrived)
    assert arrived
    assert sorted(processed + arrived, key=int) == sent


@pytest.mark.parametrize("topic", ["orders", "slow"])
@with_client(nodes=3)
async def test_a_move_survives_the_death_of_a_leader(cluster, client, *, topic, monkeypatch):
    monkeypatch.setattr(redrive_sources, "_STEP_RECORDS", 1)
    sent = await orders(client, 30, prefers_shared=False)
    catalog = cluster.brokers()[0].catalog
    groups = {
        name: catalog.topic_by_name(f"default/{name}").group_ids[0] for name in ("orders", topic)
    }
    request = move_request(max_records=20)
    first = await client.admin._start_redrive(request)
    assert (await client.admin._start_redrive(request)).operation_id == first.operation_id
    redrives = cluster.leader(groups["orders"]).store.machine.redrives
    await cluster.until(lambda: redrives.departing, "transfer")
    await leading(cluster, groups[topic]).crash()
    states = [one async for one in client.admin.watch_operation(first.operation_id)]
    assert (states[-1].state, states[-1].steps_done) == (SUCCEEDED, 20)
    assert await backlog(client, "slow") == sent[:20]
    assert [one.record.value for one in await client.pull(*ITSELF, 99, wait_ms=2_000)] == sent[20:]


@pytest.mark.parametrize("kept_by", ["", "s1"])
def test_a_checkpoint_keeps_the_new_body(kept_by):
    redrives = Redrives()
    command = Redrive(UNSTAMPED, 1, 0, 1, "s2", "t2", 0, kept_by, True, True, replacement=b"new")
    redrives.begin(command, next_offset=2)
    restored = Redrives()
    for name, encode in redrives.freeze():
        restored.restore(name, encode())
    assert restored.departing == redrives.departing
    assert restored.departing.replacement == b"new"


@secured
async def test_a_move_needs_rights_on_both_queues_and_is_audited_without_the_body(world):
    await world.topic("shop/slow", "queue")
    needed = [f"admin {TOPIC} queue", "produce shop/slow"]
    owner = await world.user("owner", *needed)
    lacking = [
        await world.user("sender", f"consume {TOPIC} queue", "produce shop/slow"),
        await world.user("keeper", needed[0]),
        await world.user("denied", *needed, f"deny consume {TOPIC} queue"),
    ]
    await world.reach_all_nodes()
    calls = world.api.admin

    def request(subscription="queue"):
        return move_request(TOPIC, subscription, to=("shop/slow", "queue"), at=[0], value=b"secret")

    for user in lacking:
        with refused("PERMISSION_DENIED"):
            await calls.redrive(request(), user())
    with refused("PERMISSION_DENIED"):
        await calls.redrive(request("other"), owner())
    with refused("PERMISSION_DENIED", "produce"):
        kept = admin.RedriveRequest(selection=request().selection, kept_by="queue", value=b"")
        await calls.redrive(kept, owner())
    started = (await calls.redrive(request(), owner())).operation
    await asyncio.sleep(2)
    watch = admin.GetOperationRequest(operation_id=started.operation_id)
    ended = (await calls.get_operation(watch, owner())).operation
    assert ended.error.reason == errors_pb2.REASON_RECORD_NOT_FOUND
    audit = (world.folder / "audit").read_text()
    assert "moves_backlog" in audit
    assert "secret" not in audit.partition("moves_backlog")[2]
