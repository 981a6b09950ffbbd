"""Exchanges, named queues and bindings work through every library, and queues can be repaired."""

import grpc

from quorumq.v1.queues_pb2 import QueueConfig
from quorumq.v1.records_pb2 import Header
from quorumq.v1.routing_pb2 import Binding, ExchangeConfig, PublishResponse
from tests.integration.watching import until_none
from tests.languages.interceptor import Abort
from tests.languages.steps import SUBSCRIPTION, assert_error, fails, numbered, receive, settle

TO_QUEUE = Binding(
    source="regions",
    queue="eu orders",
    arguments=[Header(name="region", value=b"eu", type="HEADER_TYPE_STRING")],
)


async def test_records_reach_the_queues_that_are_bound(intercepted):
    client = await intercepted.connect()

    async def routing(op, **arguments):
        return await client.call(f"routing.{op}", **{"namespace": intercepted.topic, **arguments})

    queue = await declare_and_bind(routing)
    await fill_and_consume(routing, intercepted, queue)
    await delete_everything(routing)


async def declare_and_bind(routing):
    """Returns a queue for two records, which is bound behind two exchanges."""
    declared = await routing("declare_exchange", name="in/box")
    assert declared["exchange"]["config"] == {"type": "EXCHANGE_TYPE_DIRECT", "durable": True}
    by_headers = ExchangeConfig(type="EXCHANGE_TYPE_HEADERS")
    with fails("AlreadyExists"):
        await routing("declare_exchange", name="in/box", config=by_headers)
    await routing("declare_exchange", name="regions", config=by_headers)
    queue = (await routing("declare_queue", name="eu orders"))["queue"]
    assert queue["config"]["durable"]
    limit = QueueConfig(length_max=2, overflow="QUEUE_OVERFLOW_REJECT_PUBLISH")
    again = await routing(
        "declare_queue", name="eu orders", config=QueueConfig(durable=True), policy=limit
    )
    assert (again["alreadyExisted"], again["queue"]["policy"]["lengthMax"]) == (True, "2")

    forward = Binding(source="in/box", exchange="regions", routing_key="order")
    for binding, added in ((forward, 1), (TO_QUEUE, 1), (TO_QUEUE, 0)):
        assert await routing("bind", binding=binding) == {"added": added}
    for wanted, sources in (
        (Binding(), ["in/box", "regions"]),
        (Binding(source="regions"), ["regions"]),
        (Binding(queue="eu orders"), ["regions"]),
        (Binding(exchange="regions"), ["in/box"]),
    ):
        listed = (await routing("list_bindings", binding=wanted))["bindings"]
        assert [binding["source"] for binding in listed] == sources
    return queue


async def fill_and_consume(routing, library, queue):
    async def publish(**record):
        return await routing("publish", exchange="in/box", record={"value": b"order", **record})

    in_europe = {
        "subject": "order",
        "headers": [{"name": "region", "type": "string", "value": "eu"}],
    }
    assert (await publish(subject="order"))["queue_count"] == 0
    stored = await publish(key=b"", **in_europe)
    assert stored == {"queue_count": 1, "queues": ["eu orders"], "refused_count": 0}
    direct = numbered(1, subject="eu orders")
    (result,) = (await routing("publish_many", exchange="", records=direct))["results"]
    assert result == stored
    with fails("ResourceExhausted", "QUOTA"):
        await publish(**in_europe)
    (result,) = (await routing("publish_many", exchange="", records=direct))["results"]
    assert_error(result["error"], "ResourceExhausted", "QUOTA")
    with fails("Argument"):
        await publish(partition=0)

    assert (await routing("get_queue", name="eu orders"))["readyMessages"] == "2"
    everywhere = await routing("list_queues", namespace="*", prefix="eu", with_counts=True)
    (listed,) = [one for one in everywhere["queues"] if one["namespace"] == library.topic]
    assert listed["readyMessages"] == "2"
    with fails("FailedPrecondition", "OPERATION_CONFLICT"):
        await routing("delete_queue", name="eu orders", if_empty=True)
    assert await routing("purge_queue", name="eu orders") == {"purged_messages": 2}
    await publish(key=b"", **in_europe)
    consumer = await library.consumer(topic=queue["topic"], subscription=queue["subscription"])
    record = await receive(consumer)
    assert (record["key"], record["value"], record["subject"]) == (b"", b"order", "order")
    with fails("FailedPrecondition", "OPERATION_CONFLICT"):
        await routing("delete_queue", name="eu orders", if_unused=True)
    await consumer.call("close")


async def delete_everything(routing):
    with fails("FailedPrecondition", "OPERATION_CONFLICT"):
        await routing("delete_exchange", name="regions", if_unused=True)
    assert await routing("unbind", binding=TO_QUEUE) == {"removed": 1}
    assert await routing("delete_exchange", name="regions", if_unused=True) == {"existed": True}
    with fails("NotFound", "EXCHANGE_NOT_FOUND"):
        await routing("get_exchange", name="regions")
    (exchange,) = (await routing("list_exchanges", prefix="in"))["exchanges"]
    assert exchange == await routing("get_exchange", name="in/box")
    assert (await routing("delete_queue", name="eu orders"))["existed"]
    assert await routing("list_queues", prefix="") == {"queues": []}


async def test_a_declaration_shapes_the_topic_of_its_queue(library, observer):
    client = await library.connect()

    async def declare(**arguments):
        return await client.call("routing.declare_queue", name=library.topic, **arguments)

    with fails("InvalidRequest"):
        await declare(partitions=1001)
    queue = (await declare(partitions=3, replication_factor=1))["queue"]
    assert queue["config"] == {"durable": True}
    config = (await observer.admin.describe_topic(queue["topic"])).topic.config
    assert (config.partitions, config.replication_factor) == (3, 1)
    assert (await declare())["alreadyExisted"]
    again = await declare(partitions=3, policy=QueueConfig(length_max=2))
    assert (again["alreadyExisted"], again["queue"]["policy"]["lengthMax"]) == (True, "2")
    again = await declare(config=QueueConfig(durable=True), policy=QueueConfig(length_max=5))
    assert again["queue"]["policy"]["lengthMax"] == "5"
    assert (await declare(partitions=2))["alreadyExisted"]
    assert len((await observer.admin.describe_topic(queue["topic"])).partitions) == 3
    with fails("AlreadyExists"):
        await declare(partitions=3, config=QueueConfig(durable=True, priority_max=5))
    for name in ("partitions", "replication_factor"):
        with fails("Argument"):
            await declare(**{name: -1})
    await client.call("routing.delete_queue", name=library.topic)


async def test_a_publish_is_repeated_only_with_a_dedup_id(intercepted, interceptor):
    attempts = []

    def lose_the_first_two(request):
        attempts.append(request)
        if len(attempts) <= 2:
            raise Abort(grpc.StatusCode.UNAVAILABLE)
        return PublishResponse(results=[{"queue_count": 1}]).SerializeToString()

    interceptor.on_request["Publish"] = lose_the_first_two
    client = await intercepted.connect()
    with fails("OutcomeUnknown", "CONNECTION_LOST", outcome_known=False):
        await client.call("routing.publish", exchange="", record={"value": b""})
    assert len(attempts) == 1
    await client.call("routing.publish", exchange="", record={"value": b"", "dedup_id": "once"})
    assert len(attempts) == 3


async def test_a_queue_can_be_inspected_and_repaired(intercepted):
    topic, dead = intercepted.topic, f"{intercepted.topic}-dead"
    await intercepted.create_topic()
    await intercepted.admin("create_topic", topic=dead, config={})
    await intercepted.subscribe(dead_letter_topic=dead)
    await intercepted.produce(numbered(2))

    async def admin(op, **request):
        return await intercepted.client.call(f"admin.{op}", request=request)

    async def queue(op, **request):
        return await admin(op, topic=topic, subscription=SUBSCRIPTION, **request)

    await queue("cancel_records", records=[{"partition": 0, "offset": 1}])
    assert len((await queue("browse_records"))["records"]) == 1
    consumer = await intercepted.consumer()
    await settle(consumer, await receive(consumer), "dead_letter", reason="unreadable")

    async def no_dead_letter():
        groups = (await admin("summarize_dead_letters", dead_letter_topic=dead)).get("groups", [])
        return None if [group["reason"] for group in groups] == ["unreadable"] else str(groups)

    await until_none(no_dead_letter)
    operation_id = (await admin("redrive", dead_letter_topic=dead))["operation"]["operationId"]
    assert (await receive(consumer))["value"] == b"0"
    operation = (await admin("get_operation", operation_id=operation_id))["operation"]
    assert operation["operationId"] == operation_id
    assert len((await admin("trace_record", topic=topic, partition=0, offset=0))["traces"]) == 1

    async def no_lease():
        return not (await queue("list_leases")).get("leases")

    await until_none(no_lease)
    (session,) = (await queue("list_sessions"))["sessions"]
    (lease,) = (await queue("list_leases"))["leases"]
    assert lease["sessionId"] == session["sessionId"]
    released = {"releasedRecords": "1"}
    assert await queue("release_leases", session_id=session["sessionId"]) == released
    await receive(consumer)
    await until_none(no_lease)
    assert await queue("kick_session", session_id=session["sessionId"]) == released
