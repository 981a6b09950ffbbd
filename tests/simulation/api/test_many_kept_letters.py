"""Tests that any number of kept dead letters keep their details, and hold only their own space."""

import asyncio

import pytest

from node.api.admin import dead_letter_summary
from node.partition.cleanup import holes, scattered
from node.partition.queues import kept_letters, stored_failures
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.kept import browsed, fail_each, reasons, redriven, state_of
from tests.simulation.api.letters import create, outcomes, restart
from tests.simulation.harness import simulated
from tests.simulation.policies.harness import set_policy

pytestmark = pytest.mark.longer

PLACEMENTS = pytest.mark.parametrize("placement", ["PLACEMENT_SHARED", "PLACEMENT_DEDICATED"])
without_tail = simulated(until_s=3_600, host={"tail_bytes_max": 0, "trimmed_bytes_max": 0})


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(kept_letters, "DETAILED_ROWS_MAX", 1)
    monkeypatch.setattr(kept_letters, "_SHARED_LETTERS_MAX", 12)
    monkeypatch.setattr(kept_letters, "_RESUMED_FAILURES_MAX", 5)
    monkeypatch.setattr(stored_failures, "UNSAVED_BYTES_MAX", 500)


async def placed(cluster, placement, **config):
    await create(cluster, "q", placement=placement, **config)
    return await declared(cluster, durable=True)


def each_once(count):
    return {f"r{number}": 1 for number in range(count)}


def reasons_on(replica):
    (state,) = replica.store.machine.queues
    kept = state.kept_letters
    return [one.reason for n in kept for one in kept.failures_of(n, state.context.segments)]


def stored_rows(node, part):
    rows = node.engine.scan(b"", b"\xff" * 9)
    return [key for key, value in rows if part in key or part in value]


@PLACEMENTS
@without_tail(nodes=1)
async def test_each_letter_shows_its_reason_until_it_leaves(cluster, *, placement):
    queue = await placed(cluster, placement)
    await fail_each(queue, numbers(30))
    for _ in range(2):
        await asyncio.sleep(1)
        assert await reasons(queue) == each_once(30)
        assert await browsed(queue) == list(zip(numbers(30), each_once(30), strict=True))
        await restart(cluster)
    request = admin.TraceRecordRequest(topic="q", partition=0, offset=17)
    assert "r17" in str(await queue.api.admin.trace_record(request, ANYONE))
    assert await redriven(queue, reason_contains="r17") == 1
    assert await queue.values() == [b"17"]
    await restart(cluster)
    assert (await reasons(queue)).keys() == each_once(30).keys() - {"r17"}


@pytest.mark.exhaustive
@PLACEMENTS
@without_tail(nodes=3)
async def test_a_replica_that_catches_up_has_the_reasons(cluster, *, placement):
    queue = await placed(cluster, placement)
    absent = next(
        node for n, node in cluster.nodes.items() if n not in (1, queue.leader_node.node_id)
    )
    await absent.crash()
    await fail_each(queue, numbers(60))
    absent.start()
    await asyncio.sleep(30)
    await queue.info()
    await set_policy(cluster, "^q$", placement=admin.PLACEMENT_DEDICATED)
    await asyncio.sleep(30)
    replicas = cluster.replicas(queue.group_id)
    assert [reasons_on(one) for one in replicas] == [list(each_once(60))] * 3


@pytest.mark.exhaustive
@PLACEMENTS
@without_tail(nodes=1)
async def test_letters_reach_a_later_target_with_their_headers_and_history(cluster, *, placement):
    queue = await placed(cluster, placement)
    dead = await declared(cluster, "dead")
    for value in numbers(30):
        await queue.publish(value)
        await queue.settle(await queue.get(), retry={"delay_ms": 0, "reason": f"try {int(value)}"})
        letter = {"reason": f"r{int(value)}", "headers": [{"name": "job", "value": value}]}
        await queue.settle(await queue.get(wait_ms=1_000), dead_letter=letter)
    await restart(cluster)
    config = {"dead_letter_topic": "dead"}
    request = admin.AlterSubscriptionRequest(topic="q", name="queue", config=config)
    await queue.api.admin.alter_subscription(request, ANYONE)
    assert await outcomes(queue, after_s=30) == dict(kept=30)
    records = await dead.drain()
    assert [record.value for record in records] == numbers(30)
    for record in records:
        values = [header.value for header in record.headers]
        assert {record.value, b"r" + record.value} <= set(values)
        assert any(value.endswith(b"try " + record.value) for value in values)


@without_tail(nodes=1)
async def test_a_damaged_segment_costs_only_its_reasons(cluster):
    queue = await placed(cluster, "PLACEMENT_DEDICATED")
    await fail_each(queue, numbers(40))
    node = cluster.nodes[1]
    node.engine.flip_bit(stored_rows(node, b"/failures/")[-3], 80)
    assert 0 < (await reasons(queue))[kept_letters.REASON_LOST] <= 12
    assert await outcomes(queue) == dict(waiting=40)


@without_tail(nodes=1)
async def test_a_slow_summary_continues_on_further_pages(cluster, *, monkeypatch):
    monkeypatch.setattr(dead_letter_summary, "STEP_S", 0)
    queue = await declared(cluster)
    for number in range(3):
        await queue.publish(*numbers(4_096))
        await queue.settle(await queue.get(), dead_letter={"reason": f"r{number}"})
        await queue.drain()
    request = admin.SummarizeDeadLettersRequest(dead_letter_topic="q", kept_by="queue")
    for number in range(3):
        page = await queue.api.admin.summarize_dead_letters(request, ANYONE)
        assert [group.reason for group in page.groups] == [f"r{number}"]
        request.page_token = page.next_page_token
    assert not request.page_token


@pytest.mark.exhaustive
@PLACEMENTS
@pytest.mark.parametrize("retention", [{"retention_consumed": True}, {"retention_ms": 20_000}])
@pytest.mark.parametrize(
    ("limit", "batch_records"), [((holes, "HOLES_MAX"), 1), ((scattered, "KEPT_LETTERS_MIN"), 15)]
)
@without_tail(nodes=1)
async def test_the_records_between_letters_leave_the_disk(
    cluster, *, monkeypatch, placement, retention, limit, batch_records
):
    monkeypatch.setattr(*limit, 2)
    queue = await placed(cluster, placement, **retention)
    values = [b"bad %d" % n if n % 5 == 0 else b"consumed" * 20 for n in range(60)]
    for first in range(0, len(values), batch_records):
        await queue.publish(*values[first : first + batch_records])
    delivered = await queue.get(60)
    await queue.settle(delivered[::5], dead_letter={"reason": "bad"})
    await queue.settle([one for one in delivered if one.offset % 5], ack={})
    await asyncio.sleep(120)
    for _ in range(60):  # Checkpoints shorten the log.
        await queue.publish(b"later")
        await queue.drain()
    assert await outcomes(queue, after_s=120) == dict(waiting=12)
    assert state_of(queue)[0].count_records() == 12
    assert not stored_rows(cluster.nodes[1], b"consumed" * 20)
    await restart(cluster)
    assert await redriven(queue, reason_contains="bad", max_records=6) == 6
    assert await queue.values() == values[:30:5]
    assert [value for value, _ in await browsed(queue)] == values[30::5]


@without_tail(nodes=1)
async def test_the_cache_of_batches_keeps_none_that_are_given_up(cluster):
    queue = await declared(cluster)
    for _ in range(20):
        await queue.publish(*[bytes(1_000)] * 10)
    for _ in range(100):
        await queue.settle(await queue.get(2), dead_letter={"reason": "bad"})
    cache = cluster.nodes[1].services._consuming.dispatchers._batches
    assert 0 < cache.size_bytes < 50_000
