"""Tests Kafka transactions, also with late and repeated requests and with failing nodes."""

import asyncio

import pytest
from kafka.protocol.admin import transactions as admin
from kafka.protocol.metadata import ApiVersionsRequest
from kafka.protocol.producer.transaction import WriteTxnMarkersRequest

from node.protocols.kafka.batches.batch_encoder import gap_marker
from node.protocols.kafka.errors import KafkaCode
from quorumq import methods
from quorumq.v1.admin_pb2 import DeleteTopicRequest
from tests.simulation.admin_harness import ask
from tests.simulation.groups.harness import SimulatedMember, coordinator_for, coordinator_of, fails
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.offsets import delete_before
from tests.simulation.kafka.records import TOPIC, batch_of, fetch, placed, produce, values_in
from tests.simulation.kafka.test_record_security import with_kafka_users
from tests.simulation.kafka.transactions import (
    GROUP,
    SimulatedProducer,
    committed_offset,
    find_coordinator,
    listed_offset,
    retried,
    settled_values,
    stable_offset,
    succeed,
)

both_protocols = pytest.mark.parametrize("is_old", [False, True], ids=["KIP-890", "old"])


async def opened(cluster, name="payments", *, timeout_ms=60_000, is_old=False):
    producer = SimulatedProducer(cluster.connect(), name, is_old=is_old)
    await succeed(producer.init(timeout_ms))
    return producer


@with_kafka(nodes=1).extend
async def with_two_partitions(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC, 2)
    yield cluster, client


@pytest.mark.longer
@both_protocols
@with_two_partitions
async def test_records_and_offsets_take_effect_together(cluster, client, *, is_old):
    producer = await opened(cluster, is_old=is_old)
    assert producer.epoch == 0  # Flink takes this for an unused id.
    await succeed(*producer.sending(b"a"), *producer.sending(b"b", partition=1))
    await succeed(*producer.staging(1))
    assert await produce(client, batch_of(b"plain")) == 1
    (hidden,), (shown,) = [await fetch(client, 0, isolation_level=n) for n in (1, 0)]
    assert (values_in(hidden), hidden.last_stable_offset, hidden.high_watermark) == ({}, 0, 2)
    assert values_in(shown) == {0: b"a", 1: b"plain"}
    assert [await listed_offset(client, isolation_level=n) for n in (1, 0)] == [0, 2]
    assert [await listed_offset(client, isolation_level=n, time_ms=5) for n in (1, 0)] == [
        -1,
        0,
    ]
    assert await committed_offset(client) == "UNSTABLE_OFFSET_COMMIT"
    assert await committed_offset(client, is_stable=False) == -1
    with fails("NON_EMPTY_GROUP"):
        member = SimulatedMember(cluster)
        await member.api.delete(GROUP, member.context())

    waiting = asyncio.create_task(fetch(client, 0, isolation_level=1, max_wait_ms=60_000))
    await asyncio.sleep(1)
    await succeed(producer.end(commit=True))
    assert values_in((await asyncio.wait_for(waiting, 1))[0]) == {0: b"a", 1: b"plain"}
    assert await stable_offset(client) == 1

    await succeed(*producer.sending(b"c"), *producer.staging(2), producer.end(commit=False))
    assert await settled_values(client, 2) == [[b"a", b"plain"], [b"b"]]
    assert await stable_offset(client) == 1
    # An abort marker carries the consumer over the aborted record at the end.
    (tail,) = await fetch(client, 2, isolation_level=1)
    assert bytes(tail.records) == gap_marker(3)
    await succeed(*producer.sending(b"d"), producer.end(commit=True))
    assert await settled_values(client) == [[b"a", b"plain", b"d"]]


@with_two_partitions
async def test_records_behind_an_open_transaction_are_not_reported_as_deleted(cluster, client):
    producer = await opened(cluster)
    await succeed(*producer.sending(b"open"))
    await produce(client, batch_of(b"a", b"b", b"c"))
    for offset in (2, -1):
        assert await delete_before(client, offset) == "POLICY_VIOLATION"
    await succeed(producer.end(commit=True))
    assert [await delete_before(client, offset) for offset in (2, -1)] == [2, 4]


@with_two_partitions
async def test_late_requests_do_not_reach_the_next_transaction(cluster, client):
    """A late EndTxn tore the next transaction in KAFKA-17754."""
    producer = await opened(cluster)
    first, lost, staged = producer.produce(b"a"), producer.produce(b"lost"), producer.stage(1)
    abort = producer.end(commit=False)
    await succeed(first, first, abort, abort)
    await succeed(producer.produce(b"b"))
    for late in (abort, first, lost, staged):
        await late.send(client)
    commit = producer.end(commit=True)
    await succeed(producer.produce(b"c", partition=1), commit, commit)
    await succeed(producer.produce(b"d"))
    await commit.send(client)
    await succeed(producer.end(commit=False))
    assert await settled_values(client, 2) == [[b"b"], [b"c"]]
    assert await stable_offset(client) == -1


@with_two_partitions
async def test_late_requests_of_an_old_client_leave_no_hanging_transaction(cluster, client):
    producer = await opened(cluster, is_old=True)
    assert await producer.produce(b"not added", partition=1) == "INVALID_TXN_STATE"
    added, first = producer.sending(b"a")
    commit = producer.end(commit=True)
    await succeed(added, added, first, first, commit, commit)
    assert await producer.end(commit=False) == "INVALID_TXN_STATE"
    assert await producer.produce(b"late") == await producer.stage(5) == "INVALID_TXN_STATE"
    assert await settled_values(client, 2) == [[b"a"], []]
    assert await committed_offset(client) == -1
    assert await producer.add_partitions(0, 2) == "OPERATION_NOT_ATTEMPTED"
    assert await producer.add_partitions(0, topic="none") == "UNKNOWN_TOPIC_OR_PARTITION"


@pytest.mark.longer
@both_protocols
@with_two_partitions
async def test_a_successor_and_a_timeout_abort_and_fence(cluster, client, *, is_old):
    zombie = await opened(cluster, is_old=is_old)
    await succeed(*zombie.sending(b"zombie"), *zombie.staging(1))
    producer = await opened(cluster, timeout_ms=2_000, is_old=is_old)
    assert await zombie.produce(b"x") == await zombie.stage(2) == "INVALID_PRODUCER_EPOCH"
    assert await zombie.end(commit=True) == await zombie.init() == "PRODUCER_FENCED"
    await succeed(*producer.sending(b"slow"))
    assert await settled_values(client) == [[]]
    assert await producer.end(commit=True) == "PRODUCER_FENCED"
    resume = producer.init()  # This is how a client recovers under KIP-360.
    await succeed(resume, resume)
    await succeed(*producer.sending(b"a"), producer.end(commit=True))
    assert (await settled_values(client), await stable_offset(client)) == ([[b"a"]], -1)

    stranger = SimulatedProducer(client, "other", is_old=is_old)
    for timeout_ms in (0, 3_600_001):
        assert await stranger.init(timeout_ms) == "INVALID_TRANSACTION_TIMEOUT"
    stranger.producer_id, stranger.epoch = producer.producer_id, producer.epoch
    assert await stranger.produce(b"x") == "INVALID_PRODUCER_ID_MAPPING"
    assert await SimulatedProducer(client, "").init() == "INVALID_REQUEST"


@with_two_partitions
async def test_only_current_members_stage_offsets(cluster, client):
    producer, member = await opened(cluster), SimulatedMember(cluster)
    await member.enter()
    earlier = member.claim
    await member.join()  # Staging is allowed before the assignment is known.
    assert await producer.stage(1, claim=earlier) == "ILLEGAL_GENERATION"
    await succeed(producer.stage(2, claim=member.claim))
    await member.leave()
    assert await producer.stage(3, claim=member.claim) == "UNKNOWN_MEMBER_ID"
    assert await committed_offset(client) == "UNSTABLE_OFFSET_COMMIT"
    await succeed(producer.end(commit=True))
    assert await stable_offset(client) == 2


@pytest.mark.longer
@with_two_partitions(nodes=3)
async def test_a_deposed_group_coordinator_does_not_acknowledge_a_staged_offset(cluster, _client):
    """The next owner has read a stable offset, so the earlier member must not commit."""
    old, member = await coordinator_for(cluster), SimulatedMember(cluster)
    producer = await opened(cluster)
    await member.enter()
    offsets = member.api._coordinator._offsets
    write, is_held, may_go = offsets.write, asyncio.Event(), asyncio.Event()

    async def delayed(*arguments):
        is_held.set()
        await may_go.wait()
        return await write(*arguments)

    offsets.write, step = delayed, producer.stage(1, claim=member.claim)
    staging = asyncio.create_task(step.send(cluster.connect(old)))
    await is_held.wait()
    await cluster.nodes[old].broker.hand_over_leaderships(within_s=2)
    await cluster.until(lambda: coordinator_of(cluster) not in (0, old), "a new coordinator")
    successor = cluster.connect(coordinator_of(cluster))
    await member.leave()
    assert await stable_offset(successor) == -1
    may_go.set()
    assert await staging == "NOT_COORDINATOR"
    assert await committed_offset(successor) == "UNSTABLE_OFFSET_COMMIT"
    assert await step.send(successor) == "UNKNOWN_MEMBER_ID"


@pytest.mark.longer
def test_tools_find_and_abort_a_whole_transaction():
    async def mark(client, producer, *, commit):
        entry = WriteTxnMarkersRequest.WritableTxnMarker
        marker = entry(
            producer_id=producer.producer_id,
            producer_epoch=producer.epoch,
            transaction_result=commit,
            topics=[entry.WritableTxnMarkerTopic(name=TOPIC, partition_indexes=[0])],
        )
        (result,) = (await client.call(WriteTxnMarkersRequest(markers=[marker]), 1)).markers
        return KafkaCode(result.topics[0].partitions[0].error_code).name

    async def listed(client, states=(), ids=(), age_ms=-1):
        request = admin.ListTransactionsRequest(
            state_filters=list(states), producer_id_filters=list(ids), duration_filter=age_ms
        )
        found = (await client.call(request, 1)).transaction_states
        return {one.transactional_id: one.transaction_state for one in found}

    async def scenario(cluster, client):
        producer, idle = await opened(cluster), await opened(cluster, "idle")
        assert await produce(client, batch_of(b"plain")) == 0
        await succeed(producer.produce(b"a", b"b"), producer.produce(b"c", partition=1))
        assert await listed(client) == {"payments": "Ongoing", "idle": "Empty"}
        assert await listed(client, ["Ongoing"]) == {"payments": "Ongoing"}
        assert await listed(client, ids=[idle.producer_id]) == {"idle": "Empty"}
        assert await listed(client, ["Ongoing"], age_ms=30_000) == {}
        request = admin.DescribeTransactionsRequest(transactional_ids=["payments", "none"])
        found, missing = (await client.call(request, 0)).transaction_states
        assert [(one.topic, sorted(one.partitions)) for one in found.topics] == [(TOPIC, [0, 1])]
        assert missing.error_code == KafkaCode.TRANSACTIONAL_ID_NOT_FOUND
        topic = admin.DescribeProducersRequest.TopicRequest(name=TOPIC, partition_indexes=[0])
        described = await client.call(admin.DescribeProducersRequest(topics=[topic]), 0)
        (one,) = described.topics[0].partitions[0].active_producers
        state = one.producer_id, one.producer_epoch, one.last_sequence, one.current_txn_start_offset
        assert state == (producer.producer_id, 0, 1, 1)

        assert await mark(client, producer, commit=True) == "INVALID_REQUEST"
        assert await mark(client, producer, commit=False) == "NONE"
        assert await producer.end(commit=True) == "PRODUCER_FENCED"
        assert await settled_values(client, 2) == [[b"plain"], []]

    with_two_partitions.run(scenario)


@pytest.mark.exhaustive
@both_protocols
@with_two_partitions(nodes=3)
async def test_a_transaction_survives_the_failure_of_each_role(cluster, _client, *, is_old):
    """A node dies during each request: its coordinator, its partition's leader or the group's."""

    async def persist(step):
        code = await retried(lambda: step.send(cluster.connect(coordinator_of(cluster) or 1)))
        assert code == "NONE"

    producer = await opened(cluster, timeout_ms=3_600_000, is_old=is_old)
    steps = [*producer.sending(b"a"), *producer.staging(1), producer.end(commit=True)]
    for step in steps:
        for role in range(3):
            leaders = (await find_coordinator(cluster.connect(), "payments")).node_id
            victim = cluster.nodes[
                [leaders, (await placed(cluster))[0], coordinator_of(cluster) or 1][role]
            ]
            attempt = asyncio.create_task(step.send(cluster.connect(victim.node_id % 3 + 1)))
            await asyncio.sleep(0.001 * role)
            await victim.crash()
            await persist(step)
            victim.start()
            await attempt
            await cluster.until(lambda victim=victim: victim.kafka, "a restart")
            await asyncio.sleep(2)
    client = cluster.connect(coordinator_of(cluster))
    assert (await settled_values(client), await stable_offset(client)) == ([[b"a"]], 1)


@pytest.mark.longer
@with_kafka_users
async def test_rights_and_quotas_apply(setup, user):
    denied = "TRANSACTIONAL_ID_AUTHORIZATION_FAILED"
    alice = SimulatedProducer(await user("alice", "produce"), "pay-1")
    assert await alice.init() == denied
    await setup.grant("alice", "produce transactional-id:pay-*")
    await succeed(alice.init())
    await succeed(alice.produce(b"a"))
    assert await SimulatedProducer(alice.client, "other").init() == denied
    assert await alice.add_partitions(0, topic="other") == "TOPIC_AUTHORIZATION_FAILED"

    bob = SimulatedProducer(await user("bob", "produce", "consume"), "pay-1")
    bob.producer_id, bob.epoch = alice.producer_id, alice.epoch
    for step in (bob.produce(b"b"), bob.add_offsets(), bob.end(commit=False), bob.init()):
        assert await step == denied
    forged = batch_of(b"b", producer=(alice.producer_id, 9, 0))
    assert await produce(bob.client, forged) == "TOPIC_AUTHORIZATION_FAILED"
    request = admin.DescribeTransactionsRequest(transactional_ids=["pay-1"])
    for client, is_shown in ((alice.client, True), (bob.client, False)):
        (one,) = (await client.call(request, 0)).transaction_states
        assert (one.error_code == 0) == is_shown
    await succeed(alice.end(commit=True))
    assert await settled_values(bob.client) == [[b"a"]]

    await setup.quota(principal="alice", produce_bytes_per_s=10_000)
    began = asyncio.get_running_loop().time()
    await succeed(*(alice.produce(bytes(10_000)) for _ in range(4)))
    assert asyncio.get_running_loop().time() - began > 1.9

    await setup.grant("bob", "produce transactional-id:pay-1")
    await succeed(SimulatedProducer(bob.client, "pay-1").init())
    assert await alice.produce(b"c") == "INVALID_PRODUCER_EPOCH"


@with_kafka
async def test_the_features_of_kafka_4_are_announced(cluster):
    response = await cluster.connect().call(ApiVersionsRequest(), 4)
    levels = {one.name: one.max_version_level for one in response.finalized_features}
    assert levels == {"group.version": 1, "share.version": 2, "transaction.version": 2}


@pytest.mark.longer
@both_protocols
@pytest.mark.parametrize("has_offsets", [True, False])
@with_two_partitions
async def test_offsets_are_not_committed_without_their_output(
    cluster, client, *, is_old, has_offsets
):
    await client.create_topic("output")
    producer = await opened(cluster, is_old=is_old)
    await succeed(*producer.sending(b"a"), *producer.sending(b"b", topic="output", partition=0))
    if has_offsets:
        await succeed(*producer.staging(0, partition=1))
    await ask(cluster, 1, methods.DELETE_TOPIC, DeleteTopicRequest(name="output"))
    code = await producer.end(commit=True)
    # Flink keeps its offsets elsewhere, and would lose the other records of an aborted transaction.
    assert (code == "NONE") != has_offsets
    assert await settled_values(client) == [[] if has_offsets else [b"a"]]
    assert await committed_offset(client, partition=1) == -1
