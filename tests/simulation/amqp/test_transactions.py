"""Tests that tx.commit is atomic across replicated queues and the channel's acknowledgements."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import encode_fields
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.admin_harness import ask
from tests.simulation.amqp.client import ClosedByServer, closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import bodies
from tests.simulation.transient.harness import leave_no_space
from tests.tiers import tiered

FULL = {"x-max-length": 1, "x-overflow": "reject-publish"}


async def with_jobs(cluster, *jobs, node_id=1, arguments=None):
    """Returns a transactional channel. The queue `in` has the jobs, and `a` and `b` are empty."""
    channel = await cluster.channel(node_id)
    await channel.declare("in", arguments)
    for queue in "ab":
        await channel.declare(queue)
    for job in jobs:
        channel.publish("in", job)
    assert await channel.count("in") == len(jobs)
    await channel.call(m.TxSelect())
    return channel


async def drained(channel, queue):
    found = []
    while (message := await channel.get(queue, no_ack=True)) is not None:
        found.append(message.body)
    return found


@pytest.mark.longer
@with_amqp(nodes=1)
async def test_a_commit_settles_deliveries_of_every_kind(cluster):
    letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "b"}
    channel = await with_jobs(cluster, *(b"%d" % n for n in range(6)), arguments=letters)
    await channel.declare("own", exclusive=True)
    channel.publish("own", b"mine")
    await channel.call(m.TxCommit())
    for queue in ("own", "in"):
        await channel.get(queue)
    await channel.call(m.BasicQos(prefetch_count=3))
    tag = await channel.consume("in")
    await channel.take(3)
    channel.send(m.BasicReject(delivery_tag=4, requeue=False))
    channel.send(m.BasicNack(delivery_tag=5, requeue=True))
    channel.ack(3, multiple=True)
    channel.publish("a", b"result")
    await asyncio.sleep(1)
    assert not channel.pending(), "the prefetch returns with the commit"
    await channel.call(m.TxCommit())
    assert await channel.count("a") == 1
    again = [(one.body, one.redelivered) for one in await channel.take(3)]
    assert again == [(b"3", True), (b"4", False), (b"5", False)]
    await channel.call(m.BasicCancel(consumer_tag=tag))
    await channel.close()
    channel = await channel.client.channel()
    found = [await drained(channel, queue) for queue in ("in", "own", "a", "b")]
    assert found == [[b"3", b"4", b"5"], [], [b"result"], [b"2"]]


@pytest.mark.longer
@pytest.mark.parametrize("overflow", ["reject-publish", "reject-publish-dlx"])
@with_amqp(nodes=1)
async def test_a_full_queue_aborts_everything(cluster, *, overflow):
    channel = await with_jobs(cluster, b"job")
    letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "b"}
    await channel.declare("full", {**FULL, **letters, "x-overflow": overflow})
    await channel.declare("own", exclusive=True)
    channel.publish("full", b"first")
    await channel.call(m.TxCommit())
    channel.ack((await channel.get("in")).delivery_tag)
    for queue in ("a", "own", "full", "none"):
        channel.publish(queue, b"result", mandatory=True)
    with closes("channel", 406, "tx aborted: "):
        await channel.call(m.TxCommit())
    assert not channel.pending(m.BasicReturn)
    channel = await channel.client.channel()
    await asyncio.sleep(1)  # A dead letter would have arrived by now.
    found = [await drained(channel, queue) for queue in ("in", "a", "b", "own", "full")]
    assert found == [[b"job"], [], [], [], [b"first"]]


@with_amqp(nodes=1)
async def test_the_only_message_of_an_aborted_transaction_is_no_dead_letter(cluster):
    channel = await with_jobs(cluster)
    letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "b"}
    await channel.declare("full", {**FULL, **letters, "x-overflow": "reject-publish-dlx"})
    channel.publish("full", b"first")
    await channel.call(m.TxCommit())
    channel.publish("full", b"second")
    with closes("channel", 406, "tx aborted: "):
        await channel.call(m.TxCommit())
    await asyncio.sleep(1)  # A dead letter would have arrived by now.
    assert await drained(await channel.client.channel(), "b") == []


@pytest.mark.longer
@pytest.mark.parametrize("overflow", ["reject-publish", "reject-publish-dlx"])
@pytest.mark.parametrize("others", [(), ("a",)], ids=["alone", "mixed"])
@with_amqp(nodes=2)
async def test_a_full_exclusive_queue_aborts_everything(cluster, *, overflow, others):
    channel, owner = await with_jobs(cluster), await cluster.channel(2)
    letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "b"}
    await owner.declare("full", {**FULL, **letters, "x-overflow": overflow}, exclusive=True)
    channel.publish("full", b"first")
    await channel.call(m.TxCommit())
    for queue in (*others, "full"):
        channel.publish(queue, b"second")
    with closes("channel", 406, "tx aborted: "):
        await channel.call(m.TxCommit())
    await asyncio.sleep(1)  # A dead letter would have arrived by now.
    assert [await drained(owner, queue) for queue in ("a", "b", "full")] == [[], [], [b"first"]]


@with_amqp(nodes=1)
async def test_a_commit_fails_if_a_bound_exclusive_queue_has_no_space(cluster):
    channel = await with_jobs(cluster)
    await channel.declare("own", exclusive=True)
    await channel.call(m.QueueBind(queue="own", exchange="amq.fanout"))
    leave_no_space(cluster, 1)
    channel.publish("", b"event", exchange="amq.fanout")
    with closes("channel", 406, "tx aborted: "):
        await channel.call(m.TxCommit())


@pytest.mark.parametrize("loss", ["session", "lease"])
@with_amqp(nodes=1)
async def test_a_lost_message_aborts_the_commit(cluster, *, loss):
    channel = await with_jobs(cluster, b"job")
    channel.ack((await channel.get("in")).delivery_tag)
    channel.publish("a", b"result")
    names = {"topic": "in", "subscription": "queue"}
    if loss == "session":
        await ask(cluster, 1, methods.SEEK, admin.SeekRequest(**names, start={"offset": 0}))
        await asyncio.sleep(1)
    else:
        request = admin.ReleaseLeasesRequest(**names, leases=[{"partition": 0, "lease_id": 1}])
        await ask(cluster, 1, methods.RELEASE_LEASES, request)
    with closes("channel", 406, "tx aborted: "):
        await channel.call(m.TxCommit())
    channel = await channel.client.channel()
    assert [await drained(channel, queue) for queue in ("in", "a")] == [[b"job"], []]


@pytest.mark.longer
@with_amqp(nodes=1)
async def test_deleted_queues_and_delays_do_not_disturb_a_commit(cluster):
    channel = await with_jobs(cluster, b"job")
    arguments = {"x-delayed-type": "fanout"}
    await channel.call(
        m.ExchangeDeclare(exchange="later", type="x-delayed-message", arguments=arguments)
    )
    await channel.call(m.QueueBind(queue="a", exchange="later"))
    channel.ack((await channel.get("in")).delivery_tag)
    delay = join_properties({BasicProperty.HEADERS: encode_fields({"x-delay": 2_000})})
    channel.publish("", b"delayed", exchange="later", properties=delay)
    for queue in "ab":
        await channel.call(m.QueueBind(queue=queue, exchange="amq.fanout"))
    channel.publish("", b"broadcast", exchange="amq.fanout")
    for queue in ("in", "b"):
        await channel.call(m.QueueDelete(queue=queue))
    await asyncio.sleep(3)
    await channel.call(m.TxCommit())
    assert await drained(channel, "a") == [b"broadcast"], "the delay starts at the commit"
    await asyncio.sleep(2.5)
    assert await drained(channel, "a") == [b"delayed"]


@pytest.mark.longer
@with_amqp(nodes=1)
async def test_a_job_whose_commits_fail_reaches_its_delivery_limit(cluster):
    letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "b"}
    channel = await with_jobs(cluster, b"job", arguments={**letters, "x-delivery-limit": 2})
    await channel.declare("full", {**FULL, "x-max-length": 0})
    deliveries = 0
    while (job := await channel.get("in")) is not None:
        deliveries += 1
        channel.ack(job.delivery_tag)
        channel.publish("full")
        with closes("channel", 406, "tx aborted: "):
            await channel.call(m.TxCommit())
        channel = await channel.client.channel()
        await channel.call(m.TxSelect())
    await asyncio.sleep(1)  # The dead letter is moved in the background.
    assert (deliveries, await drained(channel, "b")) == (3, [b"job"])


@pytest.mark.longer
@with_amqp(nodes=1)
async def test_a_queue_that_forbids_leasing_ahead_gives_nothing_back(cluster):
    jobs = [b"%d" % n for n in range(5)]
    channel = await with_jobs(cluster, *jobs, arguments={"x-max-length": 100})
    await channel.call(m.BasicQos(prefetch_count=1))
    await channel.consume("in")
    for job in jobs:
        (delivery,) = await channel.take()
        assert delivery.body == job
        channel.publish("a", job)
        channel.ack(delivery.delivery_tag)
        await channel.call(m.TxCommit())
    assert await drained(channel, "a") == jobs
    assert cluster.nodes[1].broker.counters.released_records == 0


@pytest.mark.longer
@pytest.mark.parametrize("polls", tiered([False, True]))
@with_amqp(nodes=1)
async def test_a_fast_worker_forwards_each_job_once_and_in_order(cluster, *, polls):
    jobs = [b"%d" % n for n in range(40)]
    channel = await with_jobs(cluster, *jobs)
    if not polls:
        await channel.call(m.BasicQos(prefetch_count=1))
        await channel.consume("in")
    for _ in jobs:
        job = await channel.get("in") if polls else (await channel.take())[0]
        assert not job.redelivered
        channel.publish("a", job.body)
        channel.ack(job.delivery_tag)
        await channel.call(m.TxCommit())
    await channel.close()
    assert await (await cluster.channel()).count("in") == 0
    assert await bodies(cluster, "a") == jobs


@pytest.mark.exhaustive
@with_amqp(nodes=1)
async def test_one_commit_acknowledges_more_messages_than_a_request_holds(cluster):
    channel = await with_jobs(cluster, *[b""] * 10_500)
    await channel.consume("in")
    await channel.until(lambda: len(channel.events) == 10_500)
    channel.ack(0, multiple=True)
    await channel.call(m.TxCommit())
    await channel.close()
    assert await (await cluster.channel()).count("in") == 0


def failover_cases():
    """Each node fails after each number of log entries of the commit. A few cases run in CI."""
    for victim in (1, 2, 3):
        for entries in range(10):
            is_in_ci = (victim, entries) in ((1, 3), (2, 2))
            tier = pytest.mark.longer if is_in_ci else pytest.mark.exhaustive
            yield pytest.param(victim, entries, marks=tier)


def count_entries(cluster):
    groups = {}
    for broker in cluster.brokers():
        for local in broker.replicas.all():
            groups[local.group_id] = max(groups.get(local.group_id, 0), local.group.last_index)
    return sum(groups.values())


async def forward_one(channel):
    await channel.call(m.TxSelect())
    job = await channel.get("in")
    channel.ack(job.delivery_tag)
    for queue in "ab":
        channel.publish(queue, job.body)
    channel.send(m.TxCommit())


@pytest.mark.parametrize(("victim", "entries"), list(failover_cases()))
def test_a_commit_is_whole_whichever_node_fails_at_whichever_step(victim, entries):
    async def scenario(cluster):
        channel = await with_jobs(cluster, b"first", b"second")
        await forward_one(channel)
        await channel.reply()
        await forward_one(channel)
        stop_at, reply = count_entries(cluster) + entries, asyncio.ensure_future(channel.reply())
        while count_entries(cluster) < stop_at and not reply.done():  # noqa: ASYNC110
            await asyncio.sleep(0.0002)
        await cluster.nodes[victim].crash()
        await asyncio.wait([reply])
        await asyncio.sleep(20 if victim == 1 else 3)  # The dead node's session has to end.
        reader = await cluster.channel(victim % 3 + 1)
        found = [await drained(reader, queue) for queue in ("in", "a", "b")]
        whole = [[], *[[b"first", b"second"]] * 2]
        if (closed := reply.exception()) is None:
            assert found == whole
        elif "tx aborted" in closed.text:
            assert found == [[b"second"], [b"first"], [b"first"]]
        else:
            assert victim == 1, closed
            assert found in (whole, [[b"second"], [b"first"], [b"first"]])

    with_amqp.run(scenario, seed=10 * victim + entries)


@pytest.mark.exhaustive
@with_amqp
async def test_a_commit_without_a_majority_does_not_claim_an_outcome_that_it_lacks(cluster):
    channel = await with_jobs(cluster, b"first", b"second")
    await forward_one(channel)
    await channel.reply()
    await forward_one(channel)
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    with pytest.raises(ClosedByServer) as caught:
        await channel.reply()
    assert (caught.value.scope, caught.value.code) == ("channel", 406)
    for node_id in (2, 3):
        cluster.nodes[node_id].start()
    await asyncio.sleep(20)
    reader = await cluster.channel(2)
    left, copies = await drained(reader, "in"), await drained(reader, "a")
    assert copies == await drained(reader, "b")
    assert [*copies, *left] == [b"first", b"second"]
    assert "tx outcome unknown: " in caught.value.text or left


@pytest.mark.longer
@pytest.mark.parametrize(
    ("exchange", "key"),
    [("", "b"), ("amq.fanout", ""), ("", "missing"), ("amq.direct", "unbound")],
)
@pytest.mark.parametrize("mandatory", [False, True])
@with_amqp(nodes=1)
async def test_a_job_stays_if_the_queue_of_its_output_is_missing(
    cluster, *, exchange, key, mandatory
):
    channel = await with_jobs(cluster, b"job")
    await channel.call(m.QueueBind(queue="b", exchange="amq.fanout"))
    channel.ack((await channel.get("in")).delivery_tag)
    channel.publish(key, b"output", exchange=exchange, mandatory=mandatory)
    await channel.call(m.QueueDelete(queue="b"))
    with closes("channel", 406, "tx aborted"):
        await channel.call(m.TxCommit())
    await asyncio.sleep(1)
    assert await drained(await cluster.channel(), "in") == [b"job"]


@pytest.mark.longer
@pytest.mark.parametrize("exchange", ["amq.fanout", "amq.topic", "amq.headers"])
@with_amqp(nodes=1)
async def test_a_job_stays_if_its_mandatory_event_has_no_subscriber(cluster, *, exchange):
    channel = await with_jobs(cluster, b"job")
    channel.ack((await channel.get("in")).delivery_tag)
    channel.publish("event", exchange=exchange, mandatory=True)
    with closes("channel", 406, f"tx aborted: the exchange '{exchange}' has no queue"):
        await channel.call(m.TxCommit())
    await asyncio.sleep(1)
    assert await drained(await cluster.channel(), "in") == [b"job"]


@pytest.mark.longer
@with_amqp(nodes=1)
async def test_a_returned_message_a_late_reply_and_an_unheard_event_commit(cluster):
    channel = await with_jobs(cluster, b"job")
    channel.publish("missing", b"returned", mandatory=True)
    await channel.call(m.TxCommit())  # It acknowledges nothing.
    assert [one.body for one in await channel.take(1, m.BasicReturn)] == [b"returned"]
    channel.ack((await channel.get("in")).delivery_tag)
    channel.publish("amq.gen-requester", b"reply")
    channel.publish("event", exchange="amq.topic")
    await channel.call(m.TxCommit())
    assert (await (await cluster.channel()).declare("in")).message_count == 0
