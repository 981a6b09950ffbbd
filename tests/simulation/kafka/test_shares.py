"""Checks how share groups acquire and acknowledge records."""

import asyncio
from uuid import uuid4

import pytest

import quorumq
from node.delivery.queue.session import fetcher
from node.protocols.kafka.messages.shares import ShareFetchRequest
from node.protocols.kafka.shares import sessions
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import TOPIC, batch_of, placed, produce
from tests.simulation.kafka.shares import (
    ACCEPT,
    GAP,
    GROUP,
    REJECT,
    RELEASE,
    RENEW,
    ShareMember,
)
from tests.simulation.kafka.transactions import SimulatedProducer, succeed

FIRST, STRICT = (TOPIC, 0), {"share_acquire_mode": 1}
SETTINGS = {"lease_ms": 30_000, "failed_attempts_max": 5, "retry_delay_ms": 0}


def now():
    return asyncio.get_running_loop().time()


async def create_queue(client, topic=TOPIC, settings=None, **topic_settings):
    """Creates what a member's first heartbeat would."""
    await client.admin.create_topic(topic, **topic_settings)
    await client.admin.create_subscription(
        topic, GROUP, kind="queue", count_every_delivery=True, **SETTINGS | (settings or {})
    )


class Scene:
    def __init__(self, cluster, client):
        self.cluster, self.client, self.admin = cluster, client, client.admin

    def member(self, name="a", node_id=1, **options):
        return ShareMember(self.cluster, self.cluster.connect(node_id), name, **options)

    async def send(self, *counts, node_id=1, **where):
        """Produces a batch of each size."""
        for count in counts:
            batch = batch_of(*(b"%d" % number for number in range(count)))
            assert isinstance(await produce(self.cluster.connect(node_id), batch, **where), int)

    async def filled(self, *counts, **settings):
        await create_queue(self.client, settings=settings)
        await self.send(*counts)
        return self.member("a"), self.member("b")


@with_kafka(nodes=1).extend
async def with_scene(cluster):
    servers = [node.client_endpoint for node in cluster.nodes.values()]
    async with quorumq.connect(servers, channels=cluster.clients.channel) as client:
        yield Scene(cluster, client)


@with_scene
async def test_each_type_of_acknowledgement_has_its_effect(scene):
    a, b = await scene.filled(6)
    assert [one.value for one in await a.fetch()] == [b"%d" % n for n in range(6)]
    assert (a.response.acquisition_lock_timeout_ms, await b.counts()) == (30_000, {})
    assert await b.acknowledge((0, 0, ACCEPT)) == "INVALID_RECORD_STATE"
    assert await a.acknowledge((0, 3, ACCEPT, RELEASE, REJECT, GAP)) == "NONE"
    assert await b.counts() == {1: 2}
    assert await a.acknowledge((1, 1, ACCEPT), (4, 5, ACCEPT)) == "INVALID_RECORD_STATE"
    assert await a.acknowledge((4, 4, ACCEPT), epoch=-1) == "NONE"
    assert await b.counts((1, 1, ACCEPT)) == {5: 2}
    assert b.outcomes == {FIRST: "NONE"}
    b.client.close()
    assert await a.counts() == {5: 3}


@pytest.mark.longer
@with_scene
async def test_a_lock_expires_unless_it_is_renewed_and_then_settles_nothing(scene):
    a, b = await scene.filled(2)
    await a.fetch()
    await asyncio.sleep(20)
    nothing = dict.fromkeys(("max_wait_ms", "min_bytes", "max_bytes", "max_records"), 0)
    assert await a.fetch((0, 0, RENEW)) == "INVALID_REQUEST"
    assert await a.acknowledge((0, 0, RENEW), is_renew_ack=False) == "INVALID_REQUEST"
    assert (await a.fetch((0, 0, RENEW), **nothing), a.outcomes) == ([], {FIRST: "NONE"})
    began = now()
    assert await b.counts(max_wait_ms=60_000) == {1: 2}
    assert 9.9 < now() - began < 10.3
    assert await a.acknowledge((1, 1, ACCEPT)) == "INVALID_RECORD_STATE"
    await asyncio.sleep(15)
    assert await a.acknowledge((0, 0, ACCEPT)) == "NONE"
    # The node cannot know that an operator has ended this lease, so the leader must refuse.
    (lease,) = await scene.admin.list_leases(TOPIC, GROUP)
    await scene.admin.release_leases(TOPIC, GROUP, session_id="b")
    assert (lease.ranges[0].first, await a.counts()) == (1, {1: 2})  # It is no failure.
    assert await b.acknowledge((1, 1, ACCEPT)) == "INVALID_RECORD_STATE"
    assert await a.counts((1, 1, RELEASE)) == {1: 3}


@with_scene
async def test_the_last_attempt_is_delivered_alone_and_then_the_record_is_dropped(scene):
    a, _ = await scene.filled(3, failed_attempts_max=3)
    assert await a.counts() == dict.fromkeys(range(3), 1)
    assert await a.counts((0, 2, RELEASE)) == dict.fromkeys(range(3), 2)
    await scene.send(1)
    assert await a.acknowledge((0, 2, RELEASE)) == "NONE"
    began, seen = now(), [await a.counts()]
    for offset in range(3):
        seen.append(await a.counts((offset, offset, RELEASE)))
    assert (seen, now() - began < 0.2) == ([{0: 3}, {1: 3}, {2: 3}, {3: 1}], True)
    assert await a.counts() == {}


@pytest.mark.longer
@with_scene
async def test_only_the_batch_mode_exceeds_its_limits_to_finish_a_batch(scene):
    a, b = await scene.filled(4, 4, 4, 200, 4, leased_records_max=100)
    assert list(await a.counts(max_records=5)) == list(range(8))
    assert list(await b.counts(max_records=3, **STRICT)) == [8, 9, 10]
    a.version = 1
    assert list(await a.counts(max_records=2)) == list(range(11, 212))
    assert await b.counts() == {}
    assert await a.acknowledge((11, 211, ACCEPT)) == "NONE"
    assert list(await b.counts(max_bytes=1)) == [212]
    assert await b.counts(max_records=0) == {}


@pytest.mark.longer
@with_scene
async def test_interleaved_leases_arrive_in_the_order_of_their_offsets(scene):
    a, _ = await scene.filled(8)
    await a.fetch(max_records=7, **STRICT)
    await a.acknowledge((0, 4, RELEASE, ACCEPT, RELEASE, ACCEPT, RELEASE))
    assert await a.counts(max_records=3, **STRICT) == {0: 2, 2: 2, 4: 2}
    await a.acknowledge((0, 0, RELEASE), (4, 6, RELEASE, ACCEPT, RELEASE))
    await a.acknowledge((2, 2, RELEASE))
    found = [(one.offset, one.delivery_count, int(one.value)) for one in await a.fetch()]
    assert found == [(0, 3, 0), (2, 3, 2), (4, 3, 4), (6, 2, 6), (7, 1, 7)]


@with_scene
async def test_invalid_requests_change_nothing(scene):
    a, b = await scene.filled(3)
    assert await a.fetch(epoch=1) == "SHARE_SESSION_NOT_FOUND"
    assert await a.acknowledge() == "INVALID_SHARE_SESSION_EPOCH"
    assert await a.fetch((0, 0, ACCEPT)) == "INVALID_REQUEST"
    assert await a.fetch(share_acquire_mode=2) == "INVALID_REQUEST"
    for member in (scene.member(""), scene.member("m" * 101), scene.member(group=None)):
        assert await member.fetch() == "INVALID_REQUEST"
    assert len(await a.fetch()) == 3
    assert await a.fetch(epoch=5) == "INVALID_SHARE_SESSION_EPOCH"
    for acks in ([(1, 0, 1)], [(0, 2, 1, 1)], [(0, 0, 5)], [(0, 0)], [(1, 1, 1), (0, 0, 1)]):
        assert await a.acknowledge(*acks) == "INVALID_REQUEST"
    assert await a.acknowledge((0, 2**63 - 1, ACCEPT)) == "INVALID_RECORD_STATE"
    assert await a.fetch(epoch=0) == []
    assert await a.acknowledge((0, 2, ACCEPT), (3, 2**63 - 1, GAP)) == "NONE"
    b.ids[TOPIC], began = uuid4(), now()
    assert (await b.fetch(), b.errors) == ([], {FIRST: "UNKNOWN_TOPIC_ID"})
    assert now() - began >= 0.5
    other = scene.member(group="other")
    assert (await other.fetch(), other.errors) == ([], {FIRST: "UNKNOWN_TOPIC_OR_PARTITION"})


@pytest.mark.longer
@with_scene
async def test_a_session_follows_topics_and_partitions(scene):
    for topic, partitions in ((TOPIC, 2), ("more", 1)):
        await create_queue(scene.client, topic, partitions=partitions)
    a = scene.member(topics=(TOPIC, "more"))
    assert await a.fetch() == []
    await scene.admin.alter_topic(TOPIC, partitions=3)
    for topic, partition in ((TOPIC, 0), (TOPIC, 1), (TOPIC, 2), ("more", 0)):
        await scene.send(3, topic=topic, partition=partition)
    first = await a.fetch(max_records=4, **STRICT)
    assert (len(first), len(await a.collect(8, **STRICT))) == (4, 8)
    a.topics = (TOPIC,)
    forgotten = [ShareFetchRequest.ForgottenTopic(a.ids["more"], [0])]
    await scene.send(1, topic="more")
    assert await a.fetch(forgotten_topics_data=forgotten) == []
    await scene.admin.delete_topic(TOPIC)
    await create_queue(scene.client)
    await scene.send(1)
    assert (await a.fetch(), a.errors[FIRST]) == ([], "UNKNOWN_TOPIC_ID")


@pytest.mark.longer
@with_scene
async def test_only_committed_and_surviving_records_are_acquired(scene):
    await create_queue(scene.client, compaction=True)
    a, producer = scene.member(), SimulatedProducer(scene.cluster.connect())
    await succeed(producer.init())
    await succeed(producer.produce(b"aborted", key=b"x"))
    assert await a.fetch() == []
    await succeed(producer.end(commit=False))
    for key in b"abab":
        await succeed(producer.produce(b"1", b"2", key=bytes([key])), producer.end(commit=True))
    assert [one.offset for one in await a.collect(8)] == list(range(1, 9))
    await asyncio.sleep(60)  # Compaction waits until the queue has settled the records.
    await scene.admin.seek(TOPIC, GROUP, "earliest")
    assert [(one.offset, one.value) for one in await a.collect(2)] == [(6, b"2"), (8, b"2")]
    assert await a.fetch() == []


@pytest.mark.longer
@with_scene
async def test_a_waiting_fetch_costs_nothing_and_is_served_at_once(scene):
    await create_queue(scene.client, placement="shared")
    loop, members = asyncio.get_running_loop(), [scene.member(f"m{n}") for n in range(50)]

    async def hops_in_20_s():
        await asyncio.sleep(3)
        before = loop.hops
        await asyncio.sleep(20)
        return loop.hops - before

    waits = [asyncio.create_task(members[0].fetch(max_wait_ms=60_000))]
    with_one = await hops_in_20_s()
    waits += [asyncio.create_task(one.fetch(max_wait_ms=60_000)) for one in members[1:]]
    assert await hops_in_20_s() < with_one + 2 * len(members)
    began = now()
    await scene.send(3)
    (done,), _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    assert (len(done.result()), now() - began < 0.05) == (3, True)
    assert await members[waits.index(done)].acknowledge((0, 2, ACCEPT)) == "NONE"
    assert sum(map(len, await asyncio.gather(*waits))) == 3


@pytest.mark.exhaustive
@with_scene
async def test_members_share_log_entries(scene):
    await scene.filled(*[10] * 160)
    (group_id,) = scene.cluster.brokers()[0].catalog.topic_by_name(f"default/{TOPIC}").group_ids
    before = (group := scene.cluster.leader(group_id).group).last_index
    members = [scene.member(f"m{n}").collect(100, max_records=10, **STRICT) for n in range(16)]
    offsets = [one.offset for some in await asyncio.gather(*members) for one in some]
    assert sorted(offsets) == list(range(1_600))
    assert group.last_index - before < 80  # for 160 leases and as many acknowledgements


@pytest.mark.longer
@with_scene
async def test_a_full_queue_leases_in_the_entry_that_frees_it_but_starves_no_member(scene):
    a, b = await scene.filled(*[100] * 12, leased_records_max=100)
    (group_id,) = scene.cluster.brokers()[0].catalog.topic_by_name(f"default/{TOPIC}").group_ids
    held = await a.counts(max_records=100)
    waiting = asyncio.create_task(b.counts(max_wait_ms=60_000))
    await asyncio.sleep(1)
    before, renewals = (group := scene.cluster.leader(group_id).group).last_index, 0
    while held := await a.counts((min(held), max(held), ACCEPT), max_records=100):
        renewals += 1
        assert group.last_index - before == renewals
    assert (renewals, min(await waiting)) == (8, 900)


@pytest.mark.longer
@with_scene
async def test_a_policy_delays_retries_and_keeps_dead_letters_for_a_redrive(scene):
    a, _ = await scene.filled(2)
    await scene.client.routing.declare_queue("failed")
    rules = {"dead_letter_exchange": "", "dead_letter_routing_key": "failed", "delivery_limit": 1}
    await scene.client.policies.set_policy(
        "jobs", f"^{TOPIC}$", apply_to="queues", retry_delay_ms=5_000, allow_data_loss=True, **rules
    )
    await a.fetch()
    began = now()
    assert await a.counts((0, 1, REJECT, RELEASE), max_wait_ms=60_000) == {1: 2}
    assert 4 <= now() - began < 5.5
    assert await a.counts((1, 1, RELEASE)) == {}
    operation = await scene.admin.redrive("failed")
    async for _ in scene.admin.watch_operation(operation.operation_id):
        pass
    assert [one[2:] for one in await a.collect(2)] == [(2, 1, b"0"), (3, 1, b"1")]


@pytest.mark.longer
@with_scene
async def test_operators_see_the_records_as_those_of_any_queue(scene):
    await scene.admin.create_topic("failed")
    a, _ = await scene.filled(4, dead_letter_topic="failed")
    await a.fetch(max_records=3, **STRICT)
    await a.acknowledge((0, 1, ACCEPT, REJECT))
    await asyncio.sleep(1)
    traces = [(await scene.admin.trace(TOPIC, 0, n)).traces[0] for n in range(4)]
    states = [pb.TraceState.Name(one.subscriptions[0].deliveries[0].state) for one in traces]
    expected = ["SETTLED", "DEAD_LETTERED", "LEASED", "WAITING"]
    assert states == [f"TRACE_STATE_{name}" for name in expected]
    (session,) = await scene.admin.list_sessions(TOPIC, GROUP)
    assert (session.consumer_name, session.leased_records) == ("test", 1)
    (consumer,) = (await scene.admin.list_consumers(topic=TOPIC)).consumers
    assert (consumer.subscription, consumer.held_messages) == (GROUP, 1)
    assert (consumer.name, consumer.group) == ("a", GROUP)
    assert session.node_id == consumer.connection.node_id != 0


@pytest.mark.longer
@with_scene
async def test_a_trace_counts_the_failures_of_a_record_that_a_policy_has_dead_lettered(scene):
    await scene.client.routing.declare_queue("failed")
    await scene.client.policies.set_policy(
        "letters", "^(?!failed)", dead_letter_exchange="", dead_letter_routing_key="failed"
    )
    a, _ = await scene.filled(1)
    await a.fetch()
    await a.acknowledge((0, 0, REJECT))
    await asyncio.sleep(1)
    (delivery,) = (await scene.admin.trace(TOPIC, 0, 0)).traces[0].subscriptions[0].deliveries
    assert delivery.state == pb.TRACE_STATE_DEAD_LETTERED
    assert delivery.notes == ["The time and reason of 1 failure were not kept."]


@pytest.mark.longer
@with_scene(nodes=3)
async def test_records_are_settled_through_a_leader_change_before_the_member_is_redirected(scene):
    await scene.filled(3)
    leader, (other, _), _ = await placed(scene.cluster)
    a = scene.member("a", leader)
    await a.fetch(max_records=2, **STRICT)
    await scene.admin.transfer_leader(TOPIC, 0, to_node_id=other)
    assert (await a.counts((0, 0, ACCEPT)), a.outcomes) == ({2: 1}, {FIRST: "NONE"})
    assert await a.counts((1, 2, ACCEPT, RELEASE)) == {}
    assert (a.outcomes, a.errors) == ({FIRST: "NONE"}, {FIRST: "NOT_LEADER_OR_FOLLOWER"})
    assert await scene.member("a", other).counts() == {2: 2}


@pytest.mark.longer
@pytest.mark.parametrize("end", ["crash", "stop"])
@with_scene(nodes=3)
async def test_the_end_of_a_node_neither_delays_records_nor_uses_up_their_attempts(scene, *, end):
    await scene.filled(3, failed_attempts_max=1)
    leader, _, _ = await placed(scene.cluster)
    a = scene.member("a", leader)
    await a.fetch()
    assert await a.acknowledge((1, 1, ACCEPT)) == "NONE"
    began = now()
    await getattr(scene.cluster.nodes[leader], end)()
    successor, _, _ = await placed(scene.cluster)
    heir = scene.member("a" if end == "crash" else "b", successor)
    assert [one.offset for one in await heir.collect(2)] == [0, 2]
    assert now() - began < 10


@pytest.mark.longer
def test_sessions_and_what_they_hold_are_limited(monkeypatch):
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 2)
    monkeypatch.setattr(sessions, "PARTITIONS_MAX", 3)
    monkeypatch.setattr(fetcher, "HELD_RANGES_MAX", 2)

    async def scenario(scene):
        a, b = await scene.filled(1, 1, 1)
        assert [list(await a.counts(max_records=1)) for _ in range(3)] == [[0], [1], []]
        await create_queue(scene.client, "wide", partitions=3)
        b.topics, c = ("wide",), scene.member("c")
        assert [await b.fetch(), await c.fetch()] == ["SHARE_SESSION_LIMIT_REACHED"] * 2
        b.client.close()
        await asyncio.sleep(0.1)
        assert await c.counts() == {2: 1}

    with_scene.run(scenario)


@pytest.mark.longer
@with_scene
async def test_only_a_single_record_exceeds_the_bytes_of_a_fetch(scene):
    await create_queue(scene.client, partitions=4)
    batches = [[4_000], [4_000], [6_000, 6_000, *[1] * 50], [30_000], *[[1]] * 40]
    producer = scene.cluster.connect(1)
    for partition in range(4):
        for sizes in batches:
            await produce(producer, batch_of(*map(bytes, sizes)), partition=partition)
    member, received = scene.member(), []
    while found := await member.fetch(max_bytes=10_000):
        rows = [row for topic in member.response.responses for row in topic.partitions]
        assert sum(len(row.records) for row in rows) <= 10_000 or len(found) == 1
        received += found
    assert {one.delivery_count for one in received} == {1}
    for partition in range(4):
        offsets = [one.offset for one in received if one.partition == partition]
        assert offsets == list(range(sum(map(len, batches))))


@pytest.mark.longer
@with_scene
async def test_the_fifth_release_keeps_a_record_and_a_reject_does_not(scene):
    a, _ = await scene.filled(2)
    await a.fetch()
    await a.acknowledge((0, 1, RELEASE, REJECT))
    for count in range(2, 6):
        assert await a.counts() == {0: count}
        await a.acknowledge((0, 0, RELEASE))
    await asyncio.sleep(1)
    assert await a.counts() == {}
    (queue,) = await scene.client.admin.list_subscriptions()
    (part,) = (await scene.client.admin.describe_subscription(queue.topic, queue.name)).partitions
    assert (part.ack_floor, part.account.kept_dead_letters, part.account.removed) == (2, 1, 1)
