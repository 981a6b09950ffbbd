"""Queues that are used for long and in odd ways: what their leader remembers stays small, and
nothing waits for ever."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import cast
from weakref import WeakValueDictionary

import pytest

from cluster.tasks import TaskGroup
from node.base.counters import NodeCounters
from node.base.read_ahead import ReadAheadBudget
from node.base.rpc.call import Call
from node.base.rpc.errors import RequestRefused
from node.delivery.consumer_stream import WINDOW_RECORDS_MAX, ConsumerStream
from node.delivery.queue.leader.dispatcher import Dispatcher
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_sizes import record_sizes
from node.partition.commands import UNSTAMPED, Append, DropPositions, Stamp
from node.partition.queues.update import QueueUpdate
from node.store.replica import codec
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq import methods
from quorumq.records import encoded_header
from quorumq.v1 import admin_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask, produce
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.pull_harness import pull
from tests.simulation.consume.record_harness import create_newest, store_each, values
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.damage import damage_entry, entry_of, replica_of
from tests.simulation.loop import VirtualTimeLoop
from tests.simulation.produce.harness import lead
from tests.simulation.reading_harness import (
    Writer,
    batch_of,
    group_of,
    leading_node,
    record,
    store,
    with_topic,
)
from tests.tiers import tiered


def dispatcher_of(cluster: SimCluster) -> Dispatcher:
    """Of partition 0."""
    return leading_node(cluster).services._consuming.dispatchers.dispatcher(group_of(cluster))


def queue_leader(cluster: SimCluster) -> QueueLeader:
    """Of its only queue."""
    dispatcher = dispatcher_of(cluster)
    (queue,) = dispatcher.local.store.machine.queues
    return dispatcher.queue(queue.subscription_id)


@pytest.mark.longer
@with_topic
async def test_what_is_due_between_two_looks_at_the_clock_is_delivered(cluster: SimCluster) -> None:
    await create_newest(cluster)
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await cluster.until(lambda: consumer.opened, "a session")
        await store_each(cluster, {"delay_ms": 2_000})
        await asyncio.sleep(1.0)
        leader = queue_leader(cluster)
        build_update = leader.build_update

        def a_moment_before(now: Stamp, **options) -> QueueUpdate | None:
            return build_update(now, **options) if leader.next_due_ms(now) != 0 else None

        leader.build_update = a_moment_before  # type: ignore[method-assign]
        await asyncio.sleep(2.0)
        assert values(consumer) == [b"0"]


@pytest.mark.longer
@with_topic(nodes=1)
async def test_a_record_too_large_for_whoever_pulls_is_remembered_once(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store(cluster, batch_of([record(bytes(200_000))]))
    for number in range(60):
        answer = await pull(cluster, f"{number}", max_message_bytes=65_536)
        assert [skipped.offset for skipped in answer.records_skipped] == [0]
    backlog = queue_leader(cluster).scheduler.backlog
    assert len(backlog.ready) + len(backlog.oversized) <= 3
    assert len((await pull(cluster, "large")).deliveries) == 1


@pytest.mark.longer
@with_topic
async def test_small_batches_share_a_row_and_a_record_too_large_holds_up_no_other(cluster):
    await create_queue(cluster, tenant_header="tenant")
    for number in range(200):
        headers = [encoded_header(("tenant", "ab"[number % 2]))]
        value = bytes(200_000) if number in (50, 51, 150) else b""
        await store(cluster, batch_of([record(value, headers=headers)]))
        if number < 2:
            await asyncio.sleep(1.0)  # until there is a row to join
    queue = queue_leader(cluster).queue
    await cluster.until(lambda: queue.cursor == 200, "all to be sorted")
    assert len(queue.waiting) == 2
    small = [offset for offset in range(200) if offset not in (50, 51, 150)]
    async with SimConsumer(cluster, 1, window_records=300, max_message_bytes=65_536) as one:
        await one.until(197)
        assert sorted(one.offsets()) == small
        async with SimConsumer(cluster, 2, window_records=300) as other:
            await other.until(3)
            assert sorted(other.offsets()) == [50, 51, 150]
            await one.ack()
            await other.ack()
    assert queue.settled.floor == 200


@pytest.mark.longer
@pytest.mark.parametrize("ordered_by_key", [False, True])
@pytest.mark.parametrize("partition", tiered([0, 1]))
@with_topic(partitions=2)
async def test_a_large_record_comes_when_the_only_consumer_that_takes_it_has_room(
    cluster, *, partition, ordered_by_key
):
    """Also if what fills it is of another partition."""
    await create_queue(cluster, ordered_by_key=ordered_by_key)
    small = SimConsumer(cluster, 2, window_records=10, max_message_bytes=65_536)
    async with SimConsumer(cluster, 1, window_records=1) as busy:
        await store(cluster, batch_of([record(b"")]), partition=partition)
        await busy.until(1, partition)
        async with small:
            await cluster.until(lambda: small.opened, "a session")
            await store_each(cluster, {"value": bytes(200_000)}, {})
            await small.until(1)
            await busy.ack()
            await cluster.until(lambda: len(busy.received) == 2, "the large one")


@pytest.mark.longer
@pytest.mark.parametrize("ordered_by_key", [False, True])
@with_topic
async def test_a_large_record_comes_when_a_consumer_that_takes_it_becomes_active(
    cluster, *, ordered_by_key
):
    await create_queue(cluster, single_active_consumer=True, ordered_by_key=ordered_by_key)
    async with SimConsumer(cluster, 2, window_records=9, max_message_bytes=65_536) as first:
        await store_each(cluster, {})
        await first.until(1)
        async with SimConsumer(cluster, 1, window_records=9) as second:
            await cluster.until(lambda: second.opened, "a session")
            await store_each(cluster, {"value": bytes(200_000)}, {})
            await first.until(2)
            await first.ack()
            await first.close()
            await second.until(1)


@pytest.mark.longer
@pytest.mark.parametrize("ordered_by_key", [False, True])
@with_topic
async def test_a_record_too_large_for_two_consumers_is_told_to_each_once(
    cluster, *, ordered_by_key
):
    """Though they never have room at the same time."""
    await create_queue(cluster, ordered_by_key=ordered_by_key)
    await store_each(cluster, {}, {}, {"value": bytes(100_000)}, *[{}] * 12)
    one = SimConsumer(cluster, 1, window_records=1, max_message_bytes=65_536)
    other = SimConsumer(cluster, 2, window_records=1, max_message_bytes=70_000)
    async with one, other:
        await asyncio.sleep(1.0)
        for consumer in (one, other) * 5:
            await consumer.ack(consumer.received[-1])
            await asyncio.sleep(0.1)
        for consumer in (one, other):
            assert sum(told.HasField("record_skipped") for told in consumer.others) == 1


@pytest.mark.longer
def test_a_queue_full_of_retries_gives_no_others_and_keeps_quiet(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in ("node.partition.queues.queue", "node.delivery.queue.scheduling.room"):
        monkeypatch.setattr(f"{module}.QUEUE_ROWS_MAX", 5)

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster)
        await Writer(cluster, 0).write(10)
        async with SimConsumer(cluster, 1, window_records=100) as consumer:
            await consumer.until(5)
            later = pb.Retry(delay_ms=10_000)
            await consumer.settle(settlement(one, retry=later) for one in consumer.received)
            group = dispatcher_of(cluster).local.group
            last_index = group.last_index
            await asyncio.sleep(5.0)
            assert group.last_index - last_index < 20
            assert len(consumer.received) == 5
            for count in (10, 15):
                await consumer.until(count)
                await consumer.ack(*consumer.received[5:])

    with_topic.run(scenario)


@pytest.mark.longer
@with_topic(copies=1)
async def test_a_queue_that_waits_for_a_damaged_record_lets_its_node_rest(cluster: SimCluster):
    """No other replica has it, and the queue has to know its key."""
    await create_queue(cluster, ordered_by_key=True)
    await Writer(cluster, 0).write(150)
    node, group_id = leading_node(cluster), group_of(cluster)
    await damage_entry(node, group_id, entry_of(node, group_id, 0))
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    async with SimConsumer(cluster, 1, window_records=10):
        await asyncio.sleep(1.0)
        before = loop.hops
        await asyncio.sleep(10.0)
        assert loop.hops - before < 10_000


def test_a_consumer_beyond_the_limits_is_told_which(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.partition.queues.queue.SESSIONS_MAX", 1)

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster)
        async with SimConsumer(cluster, 1, window_records=WINDOW_RECORDS_MAX) as first:
            await cluster.until(lambda: queue_leader(cluster).queue.sessions, "a session")
            async with SimConsumer(cluster, 2, window_records=1) as second:
                await cluster.until(lambda: second.error, "a refusal")
                assert second.error is not None
                assert second.error.reason == "QUOTA"
            await first.say(set_window=pb.SetWindow(window_records=WINDOW_RECORDS_MAX + 1))
            await cluster.until(lambda: first.error, "a refusal")
            assert f"is above {WINDOW_RECORDS_MAX}" in str(first.error)

    with_topic.run(scenario)


@pytest.mark.longer
@with_topic(nodes=1)
async def test_a_lease_that_is_extended_again_and_again_is_watched_once(cluster: SimCluster):
    await create_queue(cluster, lease_ms=2_000)
    await store(cluster, batch_of([record(b"one")]))
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await consumer.until(1)
        extend = settlement(consumer.received[0], extend=pb.Extend(lease_ms=60_000))
        for _ in range(3):
            await consumer.settle([extend] * 2_000)
        assert len(queue_leader(cluster).lease_expiry) < 1_100
        await asyncio.sleep(59.0)
        assert len(consumer.received) == 1
        await consumer.until(2)


@pytest.mark.longer
@with_topic(nodes=1)
async def test_whoever_pulls_and_dies_leaves_nothing_behind(cluster: SimCluster) -> None:
    await create_queue(cluster)
    leader = queue_leader(cluster)
    consumer = AttachedConsumer(
        own.OpenConsumer(session_id="dead/1", lease_ms=30_000),
        own.AttachPartition(),
        changed=lambda _: None,
        wake=leader.wake,
    )
    leader.sessions.attach(consumer)
    await cluster.until(lambda: leader.queue.sessions, "its session")
    leader.sessions.detach(consumer)
    await cluster.until(lambda: not leader.queue.sessions, "its end")
    assert not leader.closings.timeouts


@pytest.mark.longer
@with_topic
async def test_nothing_asked_of_a_leader_that_was_replaced_waits_for_ever(cluster: SimCluster):
    await create_queue(cluster)
    leader, group_id = queue_leader(cluster), group_of(cluster)
    node = leading_node(cluster)
    await node.crash()
    node.start()
    await cluster.until(lambda: cluster.leader(group_id), "another leader")
    for answer in (leader.settle(own.SettleRequest()), leader.closings.close("s")):
        assert answer.exception() is not None


@with_topic(nodes=1)
async def test_a_command_takes_only_so_many_settlements(cluster: SimCluster) -> None:
    await create_queue(cluster)
    leader, group = queue_leader(cluster), dispatcher_of(cluster).local.group
    last_index = group.last_index
    request = own.SettleRequest(settled=[1, 0, 0] * 10_000)
    outcomes = await asyncio.gather(*(leader.settle(request) for _ in range(3)))
    assert [len(answer) for answer in outcomes] == [10_000] * 3
    assert group.last_index - last_index == 3


def test_a_consumer_that_asks_and_never_reads_is_heard_no_further() -> None:
    class StalledCall:
        async def write(self, _response: wire.ConsumeResponse) -> None:
            await asyncio.Event().wait()

    async def scenario() -> None:
        call = StalledCall()
        stream = ConsumerStream(
            cast(Call, call),
            call.write,
            draining=asyncio.Event(),
            wall_ms=lambda: 0,
            count_error=lambda _: None,
            hold_ms=30_000,
            partitions=[0],
            lacks_leader=lambda _: False,
            read_ahead=ReadAheadBudget(NodeCounters(), 1 << 20),
            reviews=WeakValueDictionary(),
        )
        writing = asyncio.create_task(stream.write_all())
        said = 0
        with suppress(TimeoutError):
            async with asyncio.timeout(0.5):
                while said < 5_000:
                    stream.send(settled=pb.Settled(settle_id=said))
                    said += 1
                    await stream.until_responses_drain()
        assert said < 1_100
        writing.cancel()
        await asyncio.wait([writing])

    asyncio.run(scenario())


def test_a_batch_is_measured_once_however_many_leases_it_becomes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    measured: list[int] = []

    def measure(batch: bytes) -> list[int]:
        measured.append(len(batch))
        return record_sizes(batch)

    monkeypatch.setattr("node.delivery.queue.scheduling.batch_sizes.record_sizes", measure)

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster)
        await store(cluster, batch_of([record(bytes(200)) for _ in range(3_000)]))
        async with SimConsumer(
            cluster, 1, window_records=3_000, max_message_bytes=65_536
        ) as consumer:
            await consumer.until(3_000)
            assert len(consumer.received) > 10
            assert consumer.offsets() == list(range(3_000))
        assert len(measured) == 1

    with_topic.run(scenario)


@pytest.mark.longer
@pytest.mark.parametrize("is_waiting", [False, True])
@with_topic(nodes=1)
async def test_a_consumer_without_zstd_gets_no_more_than_it_takes(cluster, *, is_waiting):
    """Of batches that are stored as a hundred bytes and have 100,000, whether they were there
    before or are leased as they are appended."""
    await create_queue(cluster)
    batch = batch_of([record(bytes(1_000))] * 100, compressed=True)
    consumer = SimConsumer(
        cluster, 1, window_records=10_000, window_bytes=300_000, max_message_bytes=65_536
    )
    if not is_waiting:
        for _ in range(40):
            await store(cluster, batch)
    async with consumer:
        await cluster.until(lambda: consumer.opened, "a session")
        if is_waiting:
            await asyncio.sleep(1.0)
            for _ in range(40):
                await store(cluster, batch)
        await asyncio.sleep(5.0)
        sizes = [delivery.ByteSize() for delivery in consumer.received]
        assert max(sizes) <= 65_536
        assert 200_000 < sum(sizes) < 500_000
        while len(consumer.offsets()) < 4_000:
            await consumer.ack()
            await asyncio.sleep(0.1)
        assert consumer.offsets() == list(range(4_000))


@with_topic
async def test_a_leader_that_hears_of_a_new_subscription_late_is_waited_for(cluster: SimCluster):
    registry, is_late = leading_node(cluster).services._consuming.dispatchers, True
    settings_of = registry._context.settings_of
    registry._context = registry._context._replace(
        settings_of=lambda name: None if is_late else settings_of(name)
    )
    await create_queue(cluster)
    await store(cluster, batch_of([record(b"one")]))
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await asyncio.sleep(0.5)
        is_late = False
        await consumer.until(1)


@pytest.mark.longer
@with_topic
async def test_consumers_hear_that_their_subscription_is_deleted_while_nothing_else_happens(
    cluster,
):
    await create_queue(cluster)
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await cluster.until(lambda: consumer.opened, "a session")
        await asyncio.sleep(3.0)
        request = admin_pb2.DeleteSubscriptionRequest(topic="t", name="q")
        await ask(cluster, 2, methods.DELETE_SUBSCRIPTION, request)
        await cluster.until(lambda: consumer.error, "end of the stream", within_s=5)
        assert consumer.error is not None
        assert consumer.error.reason == "SUBSCRIPTION_NOT_FOUND"


@with_topic
async def test_who_settles_while_the_subscription_is_deleted_is_told_so(cluster: SimCluster):
    await create_queue(cluster)
    leader, local = queue_leader(cluster), dispatcher_of(cluster).local
    drop = DropPositions(local.store.stamp(), (leader.queue.subscription_id,))
    local.group.propose(codec.encode(drop), drop)
    with pytest.raises(RequestRefused, match="deleted"):
        await leader.settle(own.SettleRequest(settled=[1, 0, 0]))


@pytest.mark.longer
@with_topic
async def test_leases_of_a_produce_that_was_refused_take_no_room(cluster: SimCluster) -> None:
    await create_queue(cluster)
    await store(cluster, batch_of([record(b"one")]))
    async with SimConsumer(cluster, 1, window_records=1) as consumer:
        await consumer.until(1)
        again = settlement(consumer.received[0], retry=pb.Retry(delay_ms=2_000))
        await consumer.settle([again])
        await asyncio.sleep(1.0)
        refused = Append(UNSTAMPED, b"batch", 100)
        assert dispatcher_of(cluster).local.store.granters.grants(refused)
        await consumer.until(2)


@pytest.mark.longer
@with_topic
async def test_under_load_new_records_are_leased_as_they_are_appended(cluster: SimCluster) -> None:
    """Though others were appended, and not applied, whenever the leader decided."""
    await create_queue(cluster)
    async with SimConsumer(cluster, 1, window_records=1_000) as consumer, TaskGroup("") as load:
        for number in range(100):
            load.start(store(cluster, batch_of([record(b"%d" % number)])), name="store")
            await asyncio.sleep(0.001)
            if number == 50:
                await consumer.until(1)
                assert queue_leader(cluster).scheduler.is_caught_up
        await consumer.until(100)


@pytest.mark.longer
@with_topic(partitions=2)
async def test_consumers_and_leaders_that_may_propose_nothing_leave_each_other_in_peace(cluster):
    """What an update would give is told before it is refused. The consumer then moved its window to
    the other partition, and back, without end."""
    groups = [group_of(cluster, partition) for partition in (0, 1)]
    for partition, count in ((0, 17), (1, 25)):
        await lead(cluster, groups[partition], node_id=1)
        await produce(cluster, "t", partition, *[b"x"] * count)
    await create_queue(cluster)
    async with SimConsumer(cluster, 1, window_records=10) as consumer:
        await consumer.until(5, partition=0)
        await consumer.until(5, partition=1)
        cluster.network.isolate(3, cluster.nodes)
        for group_id in groups:
            leader, heir = cluster.leader(group_id), replica_of(cluster.nodes[3], group_id)
            assert leader is not None
            leader.group.transfer_leadership(heir.group.replica_id)
        await consumer.say(set_window=pb.SetWindow(window_records=40, window_bytes=1 << 20))
        await cluster.until(
            lambda: len(consumer.offsets(0)) + len(consumer.offsets(1)) == 40, "a full window"
        )
