"""Tests selectors, message groups and takeovers for the consumers of protocol adapters."""

import asyncio

import pytest

from node.delivery.push.source import Disposition
from node.delivery.queue.targeting import scan_pool
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.api.declared import Declared, declared
from tests.simulation.api.pushed import numbers, settle, with_queue
from tests.simulation.api.secured import refused
from tests.unit.delivery.targeting_harness import BLUE, RED

both_kinds = pytest.mark.parametrize("is_transient", [False, True], ids=["replicated", "transient"])


@both_kinds
def test_consumers_of_one_node_get_what_they_select(is_transient):
    async def scenario(queue):
        await queue.send("blue", 2)
        await queue.send("red", 2)
        await queue.send("red", priority=5)
        first, second = [await queue.consumer(1, selector=RED) for _ in range(2)]
        assert (numbers(first), numbers(second)) == ([4], [2])
        await settle(first, Disposition.RETURN)
        assert [one.delivery_count for one in first.messages] == [1, 1]
        assert numbers(await queue.consumer()) == [0, 1, 3]
        with refused("BAD_REQUEST", "selector"):
            await queue.consumer(selector="color =")

    with_queue.run(scenario, is_transient=is_transient, priority_max=9)


@both_kinds
def test_groups_stay_with_consumers_of_one_node_and_fail_over(is_transient):
    async def scenario(queue):
        slow = await queue.consumer(1)
        await queue.send(count=3, key=b"a")
        fast = await queue.consumer()
        await queue.send(key=b"b")
        await queue.send()
        assert (numbers(slow), numbers(fast)) == ([0], [3, 4])
        await settle(slow)
        slow.consumption.cancel()
        await asyncio.sleep(1)
        assert (numbers(slow), numbers(fast)) == ([0, 1], [3, 4])
        await settle(slow, Disposition.REQUEUE)
        assert numbers(fast) == [3, 4, 1, 2]

    with_queue.run(scenario, is_transient=is_transient, message_groups=True, priority_max=9)


@pytest.mark.longer
def test_many_consumers_share_a_session_until_a_group_appears():
    async def sessions(queue):
        request = admin.ListSessionsRequest(topic="q", subscription="queue")
        return len((await api_of(queue.cluster).admin.list_sessions(request, ANYONE)).sessions)

    async def scenario(queue):
        receivers = [await queue.consumer() for _ in range(4)]
        await queue.send(count=4)
        assert (await sessions(queue), [len(one.messages) for one in receivers]) == (1, [1] * 4)
        await queue.send(key=b"first")
        receivers.append(await queue.consumer())
        keys = [b"%d" % n for n in range(5)]
        for key in keys * 3:
            await queue.send(key=key)
        for receiver in receivers:
            own = [one.record.key for one in receiver.messages if one.record.key in keys]
            assert own == own[:1] * 3 != []
        moved, lost = receivers[1], []
        with moved.consumption.source.enlist(moved.unsettled, Disposition.ACKNOWLEDGE) as request:
            assert len(request.settlements) == len(moved.unsettled)
        for receiver in receivers:
            await settle(receiver, on_lost=lambda: lost.append(0))
        await asyncio.sleep(3)
        info = await Declared(queue.cluster, "q").info()
        assert (info.consumers, info.unacknowledged_messages, lost) == (5, 0, [])
        assert await sessions(queue) == 5

    with_queue.run(scenario, is_transient=False, message_groups=True, auto_delete=True)


@pytest.mark.longer
@with_queue(is_transient=False, message_groups=True)
async def test_a_consumer_can_leave_at_any_step_of_its_move(queue):
    receivers = [await queue.consumer(0) for _ in range(30)]
    sending = asyncio.create_task(queue.send(key=b"a"))
    receivers[0].prefetch = 1
    receivers[0].consumption.wake()
    for receiver in receivers[1:]:
        await asyncio.sleep(0.0003)
        receiver.consumption.cancel()
    await sending
    await asyncio.sleep(3)
    assert (await Declared(queue.cluster, "q").info()).consumers == 1
    assert [(numbers(one), one.cancellation) for one in receivers[:2]] == [
        ([0], None),
        ([], None),
    ]


@both_kinds
def test_a_closed_group_can_move(is_transient):
    async def scenario(queue):
        first = await queue.consumer(1)
        await queue.send(key=b"a", closes=True)
        second = await queue.consumer()
        await queue.send(key=b"a")
        assert numbers(second) == []
        first.prefetch = 0
        await settle(first)
        assert numbers(second) == [1]

    with_queue.run(scenario, is_transient=is_transient, message_groups=True)


@pytest.mark.longer
@both_kinds
def test_the_oldest_consumer_that_takes_over_gets_everything(is_transient):
    async def scenario(queue):
        plain = await queue.consumer()
        await queue.send(key=b"a")
        await settle(plain)
        first = await queue.consumer(takes_over=True)
        second = await queue.consumer(takes_over=True, via=1 if is_transient else 2)
        await queue.send(key=b"a")
        if not is_transient:
            catalog = queue.cluster.nodes[1].broker.catalog
            group = queue.cluster.leader(catalog.topic_by_name("default/q").group_ids[0]).raft
            voters = group.configuration.voters
            group.transfer_leadership(next(one for one in voters if one != group.replica_id))
            await asyncio.sleep(1)
        first.consumption.cancel()
        await queue.send()
        assert [numbers(one) for one in (plain, first, second)] == [[0], [1], []]
        await settle(first, Disposition.REQUEUE)
        assert numbers(second) == [1, 2]
        await settle(second)
        second.consumption.cancel()
        await queue.send(key=b"a")
        assert numbers(plain) == [0, 3]

    with_queue.run(
        scenario, is_transient=is_transient, nodes=1 if is_transient else 3, message_groups=True
    )


@both_kinds
def test_a_queue_with_a_selector_keeps_only_its_matches(is_transient):
    async def scenario(queue):
        await queue.send("blue")
        await queue.send("red")
        assert numbers(await queue.consumer()) == [1]

    with_queue.run(scenario, is_transient=is_transient, selector=RED)


def test_a_consumer_learns_that_the_queue_has_too_many_selectors(monkeypatch):
    async def scenario(queue):
        await queue.consumer(selector=RED)
        with refused("QUOTA", "selectors"):
            await queue.consumer(selector=BLUE)

    monkeypatch.setattr(scan_pool, "SELECTORS_MAX", 1)
    with_queue.run(scenario, is_transient=False)


@with_queue(is_transient=False, dead_letter_exchange="", dead_letter_routing_key="dead")
async def test_a_settlement_reports_its_loss_and_a_rejection_its_reason(queue):
    dead, lost = await declared(queue.cluster, "dead"), []
    receiver = await queue.consumer()
    await queue.send()
    source = receiver.consumption.source
    assert source.partition_and_offset(receiver.unsettled[0]) == (0, 0)
    await settle(receiver, Disposition.REJECT, reason="poison", on_lost=lambda: lost.append(0))
    (letter,) = await dead.drain()
    assert (b"poison" in letter.SerializeToString(), lost) == (True, [])
    await queue.send()
    receiver.prefetch = 0
    receiver.consumption.wake()
    api = api_of(queue.cluster).admin
    request = admin.ListSessionsRequest(topic="q", subscription="queue")
    (session,) = (await api.list_sessions(request, ANYONE)).sessions
    await api.release_leases(
        admin.ReleaseLeasesRequest(topic="q", subscription="queue", session_id=session.session_id),
        ANYONE,
    )
    await settle(receiver, on_lost=lambda: lost.append(1))
    assert set(lost) == {1}
