"""Creates a queue in each of the ways that the protocols have."""

from typing import NamedTuple

from node.api.context import RequestContext
from node.protocols.activemq.openwire.commands import WireQueue
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from tests.simulation.sqs.harness import FIFO


class Queue(NamedTuple):
    """Has the name that AMQP, SQS, JMS and STOMP clients use, and those of all other clients."""

    name: str
    topic: str
    subscription: str = "queue"


async def declared(clients, name, **config):
    request = DeclareQueueRequest(name=name, config={"durable": True, **config})
    await clients.api.queues.declare_queue(request, RequestContext())
    return Queue(name, name)


async def subscription(clients, name, **config):
    await clients.sqs.create_topic(name)
    request = admin.CreateSubscriptionRequest(
        topic=name, name="work", config={"kind": admin.SUBSCRIPTION_KIND_QUEUE, **config}
    )
    await clients.api.admin.create_subscription(request, RequestContext())
    await declared(clients, f"{name}::work", **config)
    return Queue(f"{name}::work", name, "work")


async def amqp_classic(clients, name):
    await clients.amqp.declare(name, durable=True)
    return Queue(name, name)


async def amqp_quorum(clients, name):
    await clients.amqp.declare(name, {"x-queue-type": "quorum"}, durable=True)
    return Queue(name, name)


async def sqs_standard(clients, name):
    await clients.sqs.create(name)
    return Queue(name, name)


async def sqs_fifo(clients, name):
    await clients.sqs.create(name := f"{name}.fifo", **FIFO)
    return Queue(name, name)


async def redis(clients, name):
    await clients.redis.call("XGROUP", "CREATE", name, "work", "$", "MKSTREAM")
    await openwire(clients, f"{name}::work")
    return Queue(f"{name}::work", name, "work")


async def stomp(clients, name):
    await clients.stomp.subscribe(f"/queue/{name}")
    await clients.stomp.call("UNSUBSCRIBE", id="s")
    return Queue(name, name)


async def openwire(clients, name):
    (await clients.jms.consume(WireQueue(name))).close()
    await clients.jms.sync()
    return Queue(name, name)


async def kafka(clients, name):
    await clients.kafka.create_topic(name)
    return await amqp_classic(clients, name)


CREATORS = (
    *(declared, subscription, amqp_classic, amqp_quorum, sqs_standard, sqs_fifo),
    *(redis, stomp, openwire, kafka),
)
