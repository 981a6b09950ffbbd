"""Tests the publisher that merges the records of all callers into batches."""

import asyncio
import zlib
from dataclasses import replace

import pytest

from node.api.context import RequestContext
from node.api.records import encode_batch
from node.api.topics.publishing import Published
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.partition.commands import ExpireProducers
from node.store.replica import codec
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.publishing import create, held_bytes, leader_of, reasons, send
from tests.simulation.api.secured import TOPIC, refused, secured


async def values(api):
    return [record.value for record in (await stored(api, "jobs")).values()]


def batches(cluster):
    return sum(broker.counters.produce_requests for broker in cluster.brokers())


@with_api
async def test_concurrent_callers_share_batches_and_learn_their_own_offsets(cluster):
    await create(cluster)
    api = api_of(cluster, 2)

    async def caller(number):
        await asyncio.sleep(number * 1e-5)
        return [(await send(api, value), value) for value in (b"%d.a" % number, b"%d.b" % number)]

    sent = [one for pair in await asyncio.gather(*map(caller, range(100))) for one in pair]
    records = await stored(api, "jobs")
    assert len(records) == 200
    assert all(records[0, outcome.offset].value == value for outcome, value in sent)
    assert batches(cluster) <= 8
    assert held_bytes(cluster) == 0


@with_api
async def test_a_bad_record_fails_no_other(cluster):
    await create(cluster, record_bytes_max=1_000, batch_bytes_max=2_000)
    api = api_of(cluster)
    outcomes = await asyncio.gather(
        send(api, b"a"),
        send(api, headers=[Header(name="quorumq-mine")]),
        send(api, bytes(1_001)),
        send(api, b"b", priority=10),
        *(send(api, bytes(900)) for _ in range(5)),
        send(api, bytes(3_000)),
    )
    bad = ["MALFORMED_BATCH", "RECORD_TOO_LARGE", "MALFORMED_BATCH"]
    assert reasons(outcomes) == ["OK", *bad, *["OK"] * 5, "RECORD_TOO_LARGE"]
    assert await values(api) == [b"a", *[bytes(900)] * 5]


@with_api
async def test_a_record_that_only_the_leader_refuses_fails_no_other(cluster):
    topic = await create(cluster)
    controller = cluster.nodes[1].broker.controller.leader_node
    if leader_of(cluster, topic) == controller:
        request = admin.TransferLeaderRequest(topic="jobs", to_node_id=controller % 3 + 1)
        await api_of(cluster).admin.transfer_leader(request, ANYONE)
        await asyncio.sleep(1)
    leader = leader_of(cluster, topic)
    (outdated,) = {1, 2, 3} - {controller, leader}
    api = api_of(cluster, outdated)
    await send(api, b"first")
    cluster.network.partition([outdated], [controller])
    request = admin.AlterTopicRequest(name="jobs", config={"record_bytes_max": 100})
    await api_of(cluster, leader).admin.alter_topic(request, ANYONE)
    outcomes = await asyncio.gather(*(send(api, value) for value in (b"a", bytes(200), b"b")))
    assert cluster.nodes[outdated].broker.catalog.topic(topic.number) == topic
    assert reasons(outcomes) == ["OK", "RECORD_TOO_LARGE", "OK"]
    assert await values(api_of(cluster, leader)) == [b"first", b"a", b"b"]


@with_api(nodes=1)
async def test_keys_go_to_the_partitions_that_produce_chooses(cluster):
    topic = await create(cluster, partitions=5)
    api = api_of(cluster)
    records = [Record(key=b"%d" % (n % 20), value=b"%d" % n) for n in range(60)]
    records += [Record(dedup_id=f"id{n}") for n in range(10)]
    outcomes = await api.publisher.publish("jobs", records, ANYONE)
    there = await stored(api, "jobs")
    assert [there[one.partition, one.offset] for one in outcomes] == records
    assert all(outcomes[n].offset < outcomes[n + 20].offset for n in range(40))
    request = wire.ProduceRequest(topic="jobs")
    response = await api.publish(ReceivedProduce(request, encode_batch(records)), ANYONE)
    assert [one.partition for one in response.results] == [one.partition for one in outcomes]
    assert outcomes[0].partition == topic.partition_of_slot(zlib.crc32(b"0") % topic.hash_slots)
    assert len({(await send(api)).partition for _ in range(30)}) > 1


@pytest.mark.longer
@with_api
async def test_a_duplicate_gets_the_original_offset_and_a_full_window_spoils_nothing(cluster):
    await create(
        cluster,
        dedup_window_count=2,
        dedup_window_ms=60_000,
        dedup_overflow="DEDUP_OVERFLOW_REFUSE",
    )
    api = api_of(cluster, 2)
    ids = ["a", "", "b", "a", "c", "b", ""]
    outcomes = await asyncio.gather(*(send(api, name.encode(), dedup_id=name) for name in ids))
    assert reasons(outcomes) == ["OK"] * 4 + ["DEDUP_FULL", "OK", "OK"]
    assert outcomes[3] == outcomes[0]._replace(duplicate=True)
    assert outcomes[5] == outcomes[2]._replace(duplicate=True)
    assert await values(api) == [b"a", b"", b"b", b""]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 6))
@with_api
async def test_failovers_lose_double_and_reorder_nothing(cluster, *, seed):
    topic = await create(cluster)
    acknowledged, is_done = {}, False

    async def caller(node_id, number):
        count = 0
        while not is_done:
            count += 1
            value = b"%d.%d %d" % (node_id, number, count)
            fields = {"dedup_id": value.decode()} if number == 0 else {}
            was_up = cluster.nodes[node_id].is_up
            outcome = await attempt(api_of(cluster, node_id), value, fields)
            if isinstance(outcome, Published):
                acknowledged[value] = outcome.offset
            else:  # Only the death of the caller's own node may show.
                assert not (was_up and cluster.nodes[node_id].is_up), outcome
            await asyncio.sleep(cluster.random.uniform(0, 0.01) if was_up else 0.5)

    async def attempt(api, value, fields):
        try:
            return await send(api, value, **fields)
        except RequestRefused as failure:
            return failure

    callers = [asyncio.create_task(caller(n, k)) for n in cluster.nodes for k in range(3)]
    for _ in range(3):
        await asyncio.sleep(0.2)
        victim = cluster.nodes[leader_of(cluster, topic)]
        await victim.crash()
        await cluster.until(lambda: cluster.leader(topic.group_ids[0]), "a leader")
        await asyncio.sleep(0.2)
        victim.start()
    is_done = True
    await asyncio.gather(*callers)
    records = await stored(api_of(cluster), "jobs")
    assert len({record.value for record in records.values()}) == len(records) > 100
    assert all(records[0, offset].value == value for value, offset in acknowledged.items())
    assert held_bytes(cluster) == 0


@with_api
async def test_a_batch_of_unknown_outcome_does_not_swallow_the_next(cluster):
    topic = await create(cluster)
    api = api_of(cluster, leader_of(cluster, topic) % 3 + 1)
    await send(api, b"first")
    hurried = RequestContext(deadline=asyncio.get_running_loop().time() + 0.000_1)
    assert reasons([await send(api, b"hurried", hurried)]) == ["OUTCOME_UNKNOWN"]
    assert (await send(api, b"last")).offset == 2
    assert await values(api) == [b"first", b"hurried", b"last"]


@with_api
async def test_an_expired_producer_is_replaced(cluster):
    topic = await create(cluster)
    api = api_of(cluster)
    await send(api, b"a")
    local = cluster.leader(topic.group_ids[0])
    ((producer_id, _),) = local.store.machine.producers.items()
    stamp = local.store.stamp()
    stamp = replace(stamp, log_time_ms=stamp.log_time_ms + 2 * 3_600_000)
    await local.group.propose(
        codec.encode(ExpireProducers(stamp, (producer_id,), 0)), expected_term=local.group.term
    )
    assert local.store.machine.producers.get(producer_id) is None
    assert (await send(api, b"b")).offset == 1
    assert await values(api) == [b"a", b"b"]


@with_api
async def test_a_deleted_topic_refuses_and_its_successor_starts_anew(cluster):
    old = await create(cluster)
    api = api_of(cluster, 2)
    await send(api, b"old")
    deleting = asyncio.create_task(
        api_of(cluster).admin.delete_topic(admin.DeleteTopicRequest(name="jobs"), ANYONE)
    )
    with refused("TOPIC_NOT_FOUND"):
        while True:
            assert reasons([await send(api)]) in (["OK"], ["TOPIC_NOT_FOUND"], ["OUTCOME_UNKNOWN"])
    await deleting
    await create(cluster)
    with refused("TOPIC_REPLACED"):
        await api.publisher.publish("jobs", [Record()], ANYONE, topic_id=old.topic_id)
    assert (await send(api, b"new")).offset == 0


@with_api(nodes=1)
async def test_a_cancelled_caller_takes_back_what_is_unsent_and_disturbs_nobody(cluster):
    await create(cluster)
    api = api_of(cluster)
    await send(api, b"first")
    in_flight = [asyncio.create_task(send(api, value)) for value in (b"a", b"b", b"b", b"b")]
    await asyncio.sleep(1e-6)
    waiting = [asyncio.create_task(send(api, value)) for value in (b"c", b"d")]
    await asyncio.sleep(1e-6)
    in_flight[0].cancel()
    waiting[0].cancel()
    assert [(await task).offset for task in (in_flight[1], waiting[1])] == [2, 5]
    assert await values(api) == [b"first", b"a", b"b", b"b", b"b", b"d"]
    assert held_bytes(cluster) == 0


@pytest.mark.longer
def test_a_partition_without_a_leader_holds_bounded_memory_and_answers_in_time():
    def prepare(cluster):
        cluster.service_options = replace(cluster.service_options, queue_bytes_max=10_000)

    async def scenario(cluster):
        topic = await create(cluster)
        survivor = leader_of(cluster, topic) % 3 + 1
        api = api_of(cluster, survivor)
        await send(api)
        for node_id in {1, 2, 3} - {survivor}:
            await cluster.nodes[node_id].crash()
        await asyncio.sleep(10)
        began_at = asyncio.get_running_loop().time()
        held = [asyncio.create_task(send(api, bytes(2_000))) for _ in range(3)]
        await asyncio.sleep(1)
        with refused("THROTTLED"):
            await send(api, bytes(2_000))
        assert reasons(await asyncio.gather(*held)) == ["NO_LEADER"] * 3
        assert asyncio.get_running_loop().time() - began_at <= 10
        assert held_bytes(cluster) == 0

    with_api.run(scenario, prepare=prepare)


@pytest.mark.longer
@with_api
async def test_a_stopping_node_stores_what_it_has_accepted(cluster):
    await create(cluster)
    api = api_of(cluster, 2)
    calls = [asyncio.create_task(send(api, bytes(600_000))) for _ in range(4)]
    await asyncio.sleep(1e-6)
    await cluster.nodes[2].services.stop(grace_s=5)
    assert reasons(await asyncio.gather(*calls)) == ["OK"] * 4
    with refused("NODE_DRAINING"):
        await send(api)


@pytest.mark.longer
@secured
async def test_each_caller_has_its_own_rights_and_quota(setup):
    publish = setup.api.publisher.publish
    await setup.topic("shop/private")
    sender = await setup.user("sender", f"produce {TOPIC}")
    limited = await setup.user("limited", f"produce {TOPIC}")
    worker = await setup.user("worker", f"consume {TOPIC}")
    await setup.quota(principal="limited", produce_bytes_per_s=1_024)
    records = [Record(value=bytes(5_000))]
    await publish(TOPIC, records, limited())
    reply = [Record(headers=[Header(name="reply-to", value=b"shop/private")])]
    results = await asyncio.gather(
        *(publish(TOPIC, records, who()) for who in (sender, limited, worker)),
        publish(TOPIC, reply, sender()),
        return_exceptions=True,
    )
    assert results[0][0].offset == 1
    assert reasons(results[1:]) == ["THROTTLED", "PERMISSION_DENIED", "PERMISSION_DENIED"]
