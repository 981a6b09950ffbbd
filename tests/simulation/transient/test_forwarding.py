"""Tests how messages reach exclusive queues and reply mailboxes on other nodes."""

import asyncio

import pytest

from node.base.records.deaths import deaths_of
from node.delivery.push.source import Disposition
from node.messaging.live.link import LINK_BYTES_MAX
from node.messaging.queues.transient.forwarding import ForwardingReceiver
from node.v1.transient_pb2 import TransientForwardRequest
from quorumq.v1 import queues_pb2 as pb
from tests.simulation.api.adapters import api_of, with_api
from tests.simulation.loop import run_simulation
from tests.simulation.transient.harness import (
    OwningConnection,
    RecordingReceiver,
    controller_leader,
    send,
    service_of,
)
from tests.unit.messaging.queues.test_memory_queue import RecordingHost


def followers(cluster):
    return [node_id for node_id in cluster.nodes if node_id != controller_leader(cluster)]


@pytest.mark.longer
@with_api
async def test_messages_arrive_once_and_in_order_although_answers_get_lost(cluster):
    await OwningConnection(cluster, 1).declare("warm-up")
    sender, holder = followers(cluster)
    queue = await OwningConnection(cluster, holder).declare("q")
    receiver = await RecordingReceiver.of(queue, is_auto_ack=True)
    values, outcomes = [b"%d" % number for number in range(600)], []
    for number, value in enumerate(values):
        outcomes.append(send(cluster, sender, "q", value))
        await asyncio.sleep(cluster.random.uniform(0, 0.001))
        if number % 100 == 50:
            cluster.network.block(holder, sender)
            await asyncio.sleep(1.5)
            cluster.network.heal()
    assert not any(await asyncio.gather(*outcomes))
    assert receiver.values == values


def test_a_repeated_or_overtaken_request_enqueues_nothing():
    async def main(_random):
        enqueued = []
        receiver = ForwardingReceiver(
            lambda _token, data, _transaction: enqueued.append(data),
            RecordingHost().spill,
        )
        for sender, sequence in ((b"a", 1), (b"a", 1), (b"a", 3), (b"b", 1), (b"a", 2)):
            message = {"record": b"%s%d" % (sender, sequence), "tokens": [b"queue"]}
            await receiver.serve(
                TransientForwardRequest(sender_token=sender, sequence=sequence, messages=[message])
            )
        assert enqueued == [b"a1", b"a3", b"b1"]

    run_simulation(main, seed=1)


@with_api
async def test_each_copy_gets_the_answer_of_its_own_queue(cluster):
    connection, service, outcomes = OwningConnection(cluster, 2), service_of(cluster, 1), []
    rejecting = {"length_max": 1, "overflow": pb.QUEUE_OVERFLOW_REJECT_PUBLISH}
    queues = [await connection.declare("open"), await connection.declare("short", **rejecting)]
    for data in (b"\x12\x01a", b"\x12\x01b"):
        for queue in queues:
            service.submit(service.find("default", queue.name), data, outcomes.append)
    await cluster.until(lambda: len(outcomes) == 4, "the outcomes")
    assert [refused and refused.reason for refused in outcomes] == [None, None, None, "QUOTA"]
    assert [queue.message_count for queue in queues] == [2, 1]


@pytest.mark.longer
@with_api
async def test_messages_for_a_live_queue_out_of_reach_are_bounded_and_refused(cluster):
    await OwningConnection(cluster, 1).declare("warm-up")
    sender, holder = followers(cluster)
    queue = await OwningConnection(cluster, holder).declare("q")
    cluster.network.partition([sender], [holder])
    fitting = (LINK_BYTES_MAX >> 20) - 1
    outcomes = [send(cluster, sender, "q", bytes(1 << 20)) for _ in range(fitting + 2)]
    assert await asyncio.gather(*outcomes) == ["OUTCOME_UNKNOWN"] * fitting + ["QUOTA"] * 2
    assert cluster.nodes[sender].broker.counters.transient_unforwarded_messages == fitting + 2
    cluster.network.heal()
    assert await send(cluster, sender, "q", bytes(2 << 20)) is None
    assert queue.message_count == 1


@pytest.mark.longer
@with_api
async def test_replies_reach_their_mailbox_without_a_catalog_write(cluster):
    await asyncio.sleep(3)
    connection, catalog = OwningConnection(cluster, 2), cluster.nodes[1].broker.catalog
    version = catalog.version
    mailbox = connection.api.open_replies(connection.owner).source(0)
    receiver = await RecordingReceiver.of(mailbox, is_auto_ack=True)
    for node_id in cluster.nodes:
        assert await api_of(cluster, node_id).queues.reply_exists(mailbox.name)
        assert await send(cluster, node_id, mailbox.name, b"%d" % node_id) is None
    assert receiver.values == [b"1", b"2", b"3"]
    mailbox.detach(receiver)
    connection.api.open_replies(connection.owner)  # This one never gets a consumer.
    await asyncio.sleep(31)
    for address in (mailbox.name, mailbox.name.replace(".2.", ".9999999999.")):
        assert not await api_of(cluster).queues.reply_exists(address)
        assert await send(cluster, 1, address, b"late") is None
    assert (catalog.version, service_of(cluster, 2).queues) == (version, [])
    await cluster.nodes[2].crash()
    assert await send(cluster, 1, mailbox.name, b"to a dead node") is None


@with_api
async def test_a_dead_letter_travels_between_queues_with_its_history(cluster):
    work = await OwningConnection(cluster, 1).declare(
        "work", dead_letter_exchange="", dead_letter_routing_key="wait"
    )
    await OwningConnection(cluster, 2).declare(
        "wait", dead_letter_exchange="", dead_letter_routing_key="work", message_ttl_ms=100
    )
    receiver = await RecordingReceiver.of(work)
    await send(cluster, 3, "work", b"job")
    for _ in range(2):
        receiver.settle(Disposition.REJECT)
        await cluster.until(lambda: receiver.unsettled, "the next attempt")
    deaths = deaths_of(receiver.messages[-1].record).deaths
    assert [(death.queue, death.reason, death.count) for death in deaths] == [
        ("wait", pb.DEATH_REASON_EXPIRED, 2),
        ("work", pb.DEATH_REASON_REJECTED, 2),
    ]
