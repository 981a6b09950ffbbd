"""Checks that a sender groups its copies, and that each queue still gets them once and in order."""

import asyncio

import pytest

from jepsen.clients import mqtt_packets as p
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.log.produce import batcher, batcher_table, fan_out_window
from node.log.produce.group_appends import GroupAppender
from node.protocols.amqp import methods as m
from node.store.metadata.shared import apply
from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import bodies, confirmed, confirming
from tests.simulation.amqp.test_full_disks import set_full
from tests.simulation.api.publishing import held_bytes
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.mqtt.offline_sessions import offline
from tests.simulation.routing.exchanges import RoutingCaller
from tests.simulation.shared.admin import alter
from tests.simulation.shared.harness import lead_on, shared_replicas, until_parked
from tests.simulation.stomp.harness import with_stomp

longer = pytest.mark.longer


class Requests:
    """Records the requests for copies, and delays them while `gate` is clear."""

    def __init__(self):
        self.widths = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.refusals = []  # These answer the next requests.


@pytest.fixture(autouse=True)
def requests(small_limits, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)
    monkeypatch.setattr(fan_out_window, "_NARROW_QUEUES_MAX", 3)
    seen = Requests()
    append = GroupAppender.append

    async def record(appender, host_id, request, deadline):
        seen.widths.append(len(request.numbers))
        await seen.gate.wait()
        if seen.refusals:
            raise RequestRefused(seen.refusals.pop(), "as the test demands")
        return await append(appender, host_id, request, deadline)

    monkeypatch.setattr(GroupAppender, "append", record)
    return seen


async def bound(cluster, names="abcd", **arguments):
    channel = await confirming(cluster)
    for name in names:
        await channel.declare(name, arguments.get(name, {}), durable=True)
        await channel.call(m.QueueBind(queue=name, exchange="amq.fanout"))
    return channel


async def send(channel, *keys):
    """Sends numbered messages in separate batches. An empty key stands for all queues."""
    for number, key in enumerate(keys):
        channel.publish(key, b"%d" % number, exchange="" if key else "amq.fanout")
        await asyncio.sleep(0.02)


async def contents(cluster, names="abcd"):
    return [b"".join(await bodies(cluster, name)).decode() for name in names]


def host_id(cluster):
    return shared_replicas(cluster)[0].group_id


@pytest.mark.longer
@with_amqp
async def test_a_message_is_one_entry_from_any_node(cluster, *, requests):
    await bound(cluster)
    await asyncio.sleep(1)
    await until_parked(cluster)
    leader = cluster.leader(host_id(cluster))
    index = leader.group.last_index
    for node_id in cluster.nodes:
        await RoutingCaller(cluster, node_id).reached("amq.fanout", value=b"%d" % node_id)
    assert (requests.widths, leader.group.last_index - index) == ([4, 4, 4], 3)
    assert await contents(cluster) == ["123"] * 4
    assert held_bytes(cluster) == 0


@with_amqp(nodes=1)
async def test_single_messages_follow_the_copies_that_a_leader_returns(cluster, *, requests):
    channel = await bound(cluster, c={"x-max-length": 2, "x-overflow": "reject-publish"})
    requests.gate.clear()
    await send(channel, "", "", "a", "b", "", "a", "")
    await alter(cluster, "default/a", placement=PLACEMENT_DEDICATED)
    await (await cluster.channel()).call(m.QueueDelete(queue="d"))
    requests.gate.set()
    assert await confirmed(channel, 7) == [True, True, True, True, False, True, False]
    assert await contents(cluster, "abc") == ["012456", "01346", "01"]
    assert held_bytes(cluster) == 0
    assert all(one.is_idle for one in cluster.nodes[1].services._publisher._batchers)


@with_amqp(nodes=1)
async def test_a_fan_out_drops_excess_batchers_but_keeps_their_ids(cluster, *, monkeypatch):
    monkeypatch.setattr(batcher_table, "IDLE_BATCHERS_MAX", 0)
    channel = await bound(cluster)
    batchers = cluster.nodes[1].services._publisher._batchers
    await send(channel, "a")
    ((producer_id, _),) = [one.identity for one in batchers]
    await send(channel, "")
    assert all(await confirmed(channel, 2))
    assert list(batchers) == []
    await send(channel, "a")
    assert all(await confirmed(channel, 3))
    assert [one.identity for one in batchers] == [(producer_id, 2)]


@longer
@pytest.mark.parametrize("reason", ["PRODUCER_EXPIRED", "DISK_FULL", "OUTCOME_UNKNOWN"])
@with_amqp(nodes=1)
async def test_only_copies_that_cannot_be_stored_already_are_sent_again(
    cluster, *, requests, reason
):
    channel = await bound(cluster)
    requests.refusals.append(reason)
    requests.gate.clear()
    await send(channel, "", "")
    requests.gate.set()
    is_repeated = reason != "OUTCOME_UNKNOWN"
    assert await confirmed(channel, 2) == [is_repeated, True]
    assert await contents(cluster) == ["01" if is_repeated else "1"] * 4
    assert cluster.brokers()[0].counters.grouped_copies >= 4, "the queues return to their group"


@longer
@with_amqp
async def test_a_new_leader_recognizes_a_request_whose_answer_was_lost(cluster, *, monkeypatch):
    channel = await bound(cluster)
    await lead_on(cluster, host_id(cluster), 2)
    appender = cluster.nodes[2].services._producing.groups
    store = appender._store_once
    stored = asyncio.Event()

    async def never_answer(host, request):
        await store(host, request)
        stored.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(appender, "_store_once", never_answer)
    await send(channel, "", "a", "")
    await stored.wait()
    await cluster.nodes[2].crash()
    assert all(await confirmed(channel, 3))
    assert await contents(cluster) == ["012", "02", "02", "02"]


@longer
@with_amqp(nodes=1)
async def test_waiting_copies_block_their_publisher_and_time_out(cluster, *, requests, monkeypatch):
    monkeypatch.setattr(batcher, "BATCH_BYTES_MAX", 1_000)
    monkeypatch.setattr("node.api.exchanges.publishing.PATIENCE_S", 2)
    channel = await bound(cluster)
    requests.gate.clear()
    await send(channel, "", "", "", "")
    assert cluster.brokers()[0].counters.routed_messages == 3
    assert await confirmed(channel, 3) == [False] * 3
    requests.gate.set()
    assert (await confirmed(channel, 4))[-1]
    assert await contents(cluster) == ["3"] * 4
    assert held_bytes(cluster) == 0


@longer
@with_amqp
async def test_full_disks_delay_copies_unless_their_caller_has_a_deadline(cluster):
    channel = await bound(cluster)
    await set_full(cluster, True)
    await send(channel, "", "a", "")
    await asyncio.sleep(1)
    deadline = asyncio.get_running_loop().time() + 10
    caller = RoutingCaller(cluster, context=lambda: RequestContext(deadline=deadline))
    with pytest.raises(RequestRefused, match="THROTTLED"):
        await caller.publish("amq.fanout", value=b"x")
    await set_full(cluster, False)
    assert all(await confirmed(channel, 3))
    assert await contents(cluster) == ["012", "02", "02", "02"]


@with_amqp(nodes=1)
async def test_dedup_ids_apply_to_each_queue(cluster, *, requests):
    await bound(cluster)
    caller = RoutingCaller(cluster)
    await caller.reached("", "a", value=b"0", dedup_id="same")
    for value in (b"1", b"2"):
        await caller.reached("amq.fanout", value=value, dedup_id="same")
    assert (await contents(cluster), requests.widths) == (["0", "1", "1", "1"], [4, 4])


@with_amqp(nodes=1)
async def test_dead_letters_are_grouped_too(cluster, *, requests):
    channel = await bound(cluster, d={"x-max-length": 0, "x-overflow": "reject-publish"})
    dropping = {"x-dead-letter-exchange": "amq.fanout", "x-dead-letter-strategy": "at-most-once"}
    await channel.declare("late", {"x-message-ttl": 1, **dropping})
    await send(channel, "late")
    counters = cluster.brokers()[0].counters
    await cluster.until(lambda: counters.lost_dead_letters == 1, "the refused letter")
    assert (await contents(cluster), requests.widths) == (["0", "0", "0", ""], [4])
    assert (counters.grouped_copies, counters.produce_records) == (3, 1)


def test_groups_are_created_as_the_topics_need_them(monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 5)
    monkeypatch.setattr(apply, "TOPICS_PER_GROUP", 2)

    async def scenario(cluster):
        for number, groups in enumerate("123333445"):
            await bound(cluster, [f"q{number}"])
            assert cluster.brokers()[0].catalog.shared_groups().partitions == int(groups)

    with_amqp.run(scenario, nodes=1)


@with_stomp
async def test_composite_destinations_and_virtual_topics_take_one_request(cluster, *, requests):
    client = await cluster.connect()
    await client.publish("/queue/a,b,c", b"0")
    assert (await contents(cluster, "abc"), requests.widths) == (["0"] * 3, [3])
    for name in "abc":
        await client.subscribe(f"/queue/Consumer.{name}.VirtualTopic.events", id=name)
    before = sum(broker.counters.produce_records for broker in cluster.brokers())
    await client.publish("/topic/VirtualTopic.events", b"1")
    assert len(await client.take(3)) == 3
    assert sum(broker.counters.produce_records for broker in cluster.brokers()) == before + 1


async def audience(cluster):
    for name in "abcd":
        await offline(cluster, name, "all")
    return await cluster.connect("sender")


@with_mqtt
async def test_a_connected_session_is_served_before_the_offline_ones(cluster, *, requests):
    sender = await audience(cluster)
    device = await cluster.resume("device")
    await device.subscribe("all")
    for payload in (b"0", b"1"):
        await sender.publish("all", payload)
    assert requests.widths == [5, 1, 4]
    for client in (device, await cluster.resume("a")):
        assert await client.payloads(2) == [b"0", b"1"]


@with_mqtt
async def test_live_subscribers_wait_only_for_the_copies_of_retained_messages(cluster, *, requests):
    sender = await audience(cluster)
    listener = await cluster.connect("listener")
    await listener.subscribe("all")
    requests.gate.clear()
    sent = [sender.send_publish("all", b"%d" % n, 1, retain=n == 2) for n in range(4)]
    answer = asyncio.ensure_future(sender.answer(p.PUBACK, sent[0]))
    assert [one.payload for one in await listener.take_within(2)] == [b"0", b"1"]
    assert not answer.done()
    requests.gate.set()
    await answer
    await sender.answer(p.PUBACK, sent[-1])
    assert [one.payload for one in await listener.take_within(0.5)] == [b"2", b"3"]


@with_mqtt
async def test_a_lost_connection_withdraws_its_copies(cluster, *, requests):
    sender = await audience(cluster)
    requests.gate.clear()
    for payload in (b"sent", b"waiting"):
        sender.send_publish("all", payload, 1)
        await asyncio.sleep(0.1)
    successor = await cluster.connect("sender")
    await cluster.until(lambda: not held_bytes(cluster), "the withdrawal")
    requests.gate.set()
    await successor.publish("all", b"new")
    assert await (await cluster.resume("a")).payloads(1) == [b"new"]
