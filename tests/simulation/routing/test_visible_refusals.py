"""Tests what publishers and operators see of refused and delayed messages."""

import asyncio
from random import Random

import pytest

from node.base.rpc.errors import RequestRefused
from node.cli.framework.failures import CommandFailed
from node.cli.messages.exchange_publish import LinePublisher
from node.messaging.queues import refused_copies
from quorumq.v1 import errors_pb2 as errors
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1.admin_pb2 import AlterTopicRequest
from quorumq.v1.records_pb2 import Record
from quorumq.v1.transactions_pb2 import TransactRequest
from tests.conformance.delivery_backends import with_backend
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.test_refusing_subscribers import with_picky_queue
from tests.simulation.api.adapters import api_of, with_api
from tests.simulation.api.secured import root, secured
from tests.simulation.routing.exchanges import RoutingCaller
from tests.simulation.transient.harness import OwningConnection

SMALL = {"record_bytes_max": 1_024}
LARGE = bytes(5_000)


async def described(caller, name):
    return (await caller.call("get_queue", pb.GetQueueRequest, name=name)).queue


@with_api(nodes=1)
async def test_each_result_separates_the_queues_that_stored_from_those_that_refused(cluster):
    caller = await with_picky_queue(cluster, SMALL)
    records = [Record(), Record(value=LARGE), Record()]
    response = await caller.call(
        "publish", routing.PublishRequest, exchange="amq.fanout", records=records
    )
    stored = routing.PublishResult(queue_count=2, queues=["own", "picky"])
    refusal = routing.QueueRefusal(queue="picky", reason=errors.REASON_RECORD_TOO_LARGE)
    withheld = routing.PublishResult(queue_count=2, refused_count=2, refusals=[refusal])
    assert response.results[1].error.reason == errors.REASON_RECORD_TOO_LARGE
    response.results[1].ClearField("error")
    assert list(response.results) == [stored, withheld, stored]
    failed = await caller.publish("amq.direct", value=LARGE)
    assert failed.HasField("error")
    assert (list(failed.queues), list(failed.refusals)) == ([], [refusal])


@pytest.mark.longer
@secured
async def test_a_refusal_does_not_reveal_a_foreign_queue(setup):
    owner = RoutingCaller(setup.cluster, 1, root)
    await owner.queues("full", length_max=0, overflow="QUEUE_OVERFLOW_REJECT_PUBLISH")
    await owner.bind("amq.fanout", "full")
    caller = RoutingCaller(setup.cluster, 1, await setup.user("ann", "produce default/amq.fanout"))
    result = await caller.publish("amq.fanout")
    assert (result.refused_count, list(result.refusals)) == (1, [])


@pytest.mark.longer
@secured
async def test_an_error_names_the_refusing_queue_to_those_who_may_describe_it(setup):
    owner = RoutingCaller(setup.cluster, 1, root)
    await owner.queues("small")
    await owner.bind("amq.fanout", "small")
    api = api_of(setup.cluster, 1)
    await api.admin.alter_topic(AlterTopicRequest(name="small", config=SMALL), root())
    ann = await setup.user("ann", "produce default/amq.fanout")
    publish = routing.PublishRequest(exchange="amq.fanout", records=[Record(value=LARGE)])
    step = TransactRequest(session="s", number=1, publishes=[publish])
    for context, which in ((root, "the queue 'small'"), (ann, "a queue behind the exchange")):
        (result,) = (await api.routing.publish(publish, context())).results
        assert result.error.message.startswith(which)
        with pytest.raises(RequestRefused, match=f"RECORD_TOO_LARGE: {which}"):
            await api.transactions.transact(step, context())


@pytest.mark.longer
@secured
async def test_a_stopped_backlog_is_named_to_those_who_may_describe_its_queue(setup):
    owner = RoutingCaller(setup.cluster, 1, root)
    await owner.queues("forgotten")
    await owner.bind("amq.fanout", "forgotten")
    for _ in range(2):
        await owner.publish("amq.fanout", value=Random(0).randbytes(1 << 20))
    for broker in setup.cluster.brokers():
        broker.cluster.space.limit_backlogs(left_bytes=0)
    ann = RoutingCaller(setup.cluster, 1, await setup.user("ann", "produce default/amq.fanout"))
    for caller, which in ((owner, "queue default/forgotten"), (ann, "a queue")):
        result = await caller.publish("amq.fanout")
        assert result.error.message.endswith(f"dead letters of {which}")


@pytest.mark.exhaustive
@with_amqp(nodes=3)
async def test_refusals_are_summed_over_the_nodes_that_answer_and_are_logged_rarely(
    cluster, *, caplog
):
    caller = await with_picky_queue(cluster, SMALL | {"dedup_window_count": 0})
    for node_id in (1, 1, 3):
        await RoutingCaller(cluster, node_id).publish("amq.fanout", value=LARGE)
    await asyncio.sleep(2)
    await RoutingCaller(cluster, 2).publish("amq.fanout", dedup_id="id")
    assert caplog.text.count("queue default/picky refused") == 3
    picky = await described(caller, "picky")
    assert picky.refused_messages == 4
    assert picky.last_refusal.startswith("FEATURE_NOT_ENABLED: ")
    listed = (await caller.call("list_queues", pb.ListQueuesRequest)).queues
    assert [one.refused_messages for one in listed] == [0, 4]

    await asyncio.sleep(60)
    await caller.publish("amq.fanout", value=LARGE)
    assert "(3 so far on this node): RECORD_TOO_LARGE" in caplog.text
    # A node that does not answer leaves the counts of the others.
    del cluster.nodes[3].broker.cluster.calls._served["queue.refused"]
    assert (await described(caller, "picky")).refused_messages == 4
    await caller.call("delete_queue", pb.DeleteQueueRequest, name="picky")
    await caller.queues("picky")
    assert not (await described(caller, "picky")).HasField("refused_messages")


def test_declarations_ask_no_node_for_refusals(monkeypatch):
    monkeypatch.delattr(refused_copies.RefusedCopies, "describe")

    async def scenario(cluster):
        channel = await cluster.channel()
        for passive in (False, False, True):
            assert (await channel.declare("jobs", passive=passive)).queue == "jobs"

    with_amqp.run(scenario)


@with_api
async def test_an_exclusive_queue_shows_its_refusals(cluster):
    caller = RoutingCaller(cluster)
    full = {"length_max": 0, "overflow": "QUEUE_OVERFLOW_REJECT_PUBLISH"}
    await OwningConnection(cluster, 2).declare("full", **full)
    request = routing.BindRequest(bindings=[{"source": "amq.fanout", "queue": "full"}])
    await caller.api.bind(request, caller.context(), owns_queue=True)
    assert [one.queue for one in (await caller.publish("amq.fanout")).refusals] == ["full"]
    assert (await described(RoutingCaller(cluster, 3), "full")).refused_messages == 1


@pytest.mark.longer
@with_api(nodes=1)
async def test_delayed_messages_are_counted_until_they_are_due(cluster):
    caller = RoutingCaller(cluster)
    await caller.queues("later", length_max=1, overflow="QUEUE_OVERFLOW_REJECT_PUBLISH")
    await caller.reached("", "later")
    for _ in range(3):
        await caller.reached("", "later", delay_ms=30_000)
    for expected in ((1, 3), (4, 0)):
        queue = await described(caller, "later")
        assert (queue.ready_messages, queue.delayed_messages) == expected
        await asyncio.sleep(40)


@with_backend(nodes=1)
async def test_the_command_stops_at_a_refused_copy(backend):
    async def lines():
        yield b"short"
        yield LARGE

    async with await backend.connect() as client:
        for name in ("ok", "small"):
            await client.routing.declare_queue(name)
            await client.routing.bind("amq.fanout", queue=name)
        await client.admin.alter_topic("small", **SMALL)
        publisher = LinePublisher(client, "default", "amq.fanout", Record())
        with pytest.raises(CommandFailed, match="line 2"):
            await publisher.run(lines())
        assert publisher.by_queue == {"ok": 1, "small": 1}
