"""Tests rights, quotas and producer ownership on the paths that write and read records."""

import asyncio

import pytest
from kafka.protocol.consumer import FetchRequest
from kafka.protocol.producer import ProduceRequest
from kafka.protocol.sasl import SaslAuthenticateRequest, SaslHandshakeRequest

from node.api.auth.options import AuthMode
from node.api.context import RequestContext
from node.partition.commands import SequenceRules
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.api.secured import Secured, batch, refused
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import TOPIC, batch_of, fetch, new_producer, produce, values_in

FULL_NAME = f"default/{TOPIC}"


@with_kafka(auth=AuthMode.REQUIRED).extend
async def with_kafka_users(cluster):
    nodes = len(cluster.nodes)
    setup = Secured(cluster)
    await setup.topic(FULL_NAME)

    async def user(name, *actions):
        await setup.user(name, *(f"{action} {FULL_NAME}" for action in actions))
        client, secret = cluster.connect(min(2, nodes)), setup.tokens[name].secret
        await client.call(SaslHandshakeRequest(mechanism="PLAIN"), 1)
        login = SaslAuthenticateRequest(auth_bytes=f"\0:token\0{secret}".encode())
        assert (await client.call(login, 1)).error_code == 0
        return client

    yield setup, user


@pytest.mark.longer
@with_kafka_users
async def test_rights_and_ownership(setup, user):
    alice, bob = await user("alice", "produce"), await user("bob", "produce", "consume")
    reader, denied = await user("reader", "consume"), "TOPIC_AUTHORIZATION_FAILED"
    hers, his = await new_producer(alice), await new_producer(bob)
    assert await produce(alice, batch_of(b"a", producer=(hers, 0, 0))) == 0
    # Neither her token nor her id under his MAC may fence her.
    for forged in (hers, his >> 36 << 36 | hers % 2**36):
        assert await produce(bob, batch_of(b"b", producer=(forged, 9, 0))) == denied
    assert await produce(alice, batch_of(b"c", producer=(hers, 1, 0))) == 1
    assert await produce(reader, batch_of(b"d")) == denied
    assert values_in((await fetch(alice, 0))[0]) == denied
    assert values_in((await fetch(alice, 0, topic="missing"))[0]) == denied
    assert values_in((await fetch(reader, 0))[0]) == {0: b"a", 1: b"c"}
    waiting = asyncio.create_task(fetch(reader, 2, max_wait_ms=60_000))
    await asyncio.sleep(1)
    await setup.revoke("reader", f"consume {FULL_NAME}")
    assert values_in((await asyncio.wait_for(waiting, 3))[0]) == denied


@pytest.mark.longer
@with_kafka_users
async def test_a_denied_topic_neither_fails_nor_hastens_the_fetch_of_another(setup, user):
    await setup.topic("default/secret")
    client, kind = await user("alice", "produce", "consume"), FetchRequest.FetchTopic
    await setup.grant("alice", "describe default/secret")
    wanted = [kind.FetchPartition(partition=0, fetch_offset=0, partition_max_bytes=1_000)]
    topics = [kind(topic=name, partitions=wanted) for name in ("secret", TOPIC)]
    request = FetchRequest(topics=topics, max_wait_ms=60_000, min_bytes=1, max_bytes=1_000)
    waiting = client.send(request, 12)
    await produce(await user("bob", "produce"), batch_of(b"a"))
    first, second = (values_in(one.partitions[0]) for one in (await waiting).responses)
    assert (first, second) == ("TOPIC_AUTHORIZATION_FAILED", {0: b"a"})


@pytest.mark.longer
@with_kafka_users
async def test_quotas_slow_both_directions_without_errors(setup, user):
    client, loop = await user("alice", "produce", "consume"), asyncio.get_running_loop()
    await setup.quota(principal="alice", produce_bytes_per_s=10_000, consume_bytes_per_s=10_000)
    began = loop.time()
    sent = [produce(client, batch_of(bytes(10_000))) for _ in range(6)]
    assert await asyncio.gather(*sent) == list(range(6))
    assert 3.9 < loop.time() - began < 6
    began = loop.time()
    for offset in range(6):
        assert list(values_in((await fetch(client, offset, max_bytes=1))[0])) == [offset]
    assert 3.9 < loop.time() - began < 6


@pytest.mark.exhaustive
@with_kafka_users
async def test_each_batch_is_charged_once_even_if_it_is_refused(setup, user):
    client, loop = await user("alice", "produce"), asyncio.get_running_loop()
    await setup.quota(principal="alice", produce_bytes_per_s=10_000)
    began, damaged = loop.time(), batch_of(bytes(10_000))[:-1] + b"x"
    for _ in range(4):
        assert await produce(client, damaged) == "CORRUPT_MESSAGE"
    assert 1.9 < loop.time() - began < 3
    await asyncio.sleep(60)
    # The node tries a batch after a gap several times.
    late = batch_of(bytes(10_000), producer=(await new_producer(client), 0, 5))
    assert await produce(client, late) == 0
    began = loop.time()
    assert await produce(client, batch_of(b"a")) == 1
    assert loop.time() - began < 1


@pytest.mark.longer
@with_kafka_users
async def test_denials_do_not_keep_a_produce_beyond_its_timeout(setup, user):
    client, data = await user("reader", "consume"), ProduceRequest.TopicProduceData
    setup.cluster.network.isolate(2, setup.cluster.nodes)
    partitions = [data.PartitionProduceData(index=0, records=batch_of(b"a"))] * 30
    topics = [data(name=TOPIC, partition_data=partitions)]
    request = ProduceRequest(transactional_id=None, acks=1, timeout_ms=2_000, topic_data=topics)
    (topic,) = (await asyncio.wait_for(client.call(request, 9), 4)).responses
    assert all(one.error_code for one in topic.partition_responses)


@with_kafka
async def test_a_native_client_cannot_choose_the_sequence_rules(cluster):
    await cluster.connect().create_topic(TOPIC)
    api = cluster.nodes[1].services.api
    opened = await api.open_producer(pb.OpenProducerRequest(topics=[TOPIC]), RequestContext())
    producer = {"producer_id": opened.producer_id, "epoch": 1, "base_sequence": 5}
    received = batch(TOPIC, producer={**producer, "sequence_rules": SequenceRules.RESUMING})
    with refused("SEQUENCE_GAP"):
        await api.publish(received, RequestContext())
