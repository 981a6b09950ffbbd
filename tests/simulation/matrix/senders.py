"""Sends one message through each protocol, with the features that the protocol can express."""

from node.api.context import RequestContext
from node.protocols.activemq.openwire.commands import WireQueue
from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import encode_fields
from node.protocols.amqp10 import performatives as p
from node.protocols.kafka.batches.batch_format import KafkaBatchHeader, framed
from quorumq.v1.records_pb2 import Header, Record
from tests.fuzz.kafka import plain_records
from tests.simulation.amqp10.client import address_of
from tests.simulation.kafka.records import produce


def _headers(color, group):
    return {"color": color, **({"JMSXGroupID": group} if group else {})}


async def native(clients, queue, text, *, color="grey", group=None, delay_s=0):
    record = Record(
        value=text.encode(),
        headers=[Header(name=k, value=v.encode()) for k, v in _headers(color, group).items()],
        delay_ms=1_000 * delay_s or None,
    )
    (outcome,) = await clients.api.publisher.publish(queue.topic, [record], RequestContext())
    assert not isinstance(outcome, Exception), outcome


async def amqp(clients, queue, text, *, color="grey", group=None, delay_s=0):
    channel, headers = clients.amqp, _headers(color, group)
    if delay_s:
        headers["x-delay"] = 1_000 * delay_s
        await channel.call(m.QueueBind(queue=queue.name, exchange="later", routing_key=queue.name))
    properties = join_properties({BasicProperty.HEADERS: encode_fields(headers)})
    exchange = "later" if delay_s else ""
    channel.publish(queue.name, text.encode(), exchange=exchange, properties=properties)
    await channel.take(kind=m.BasicAck)


async def amqp10(clients, queue, text, *, color="grey", group=None):
    """A refusal detaches the link, because its source supports no other outcome."""
    source = p.Source(outcomes=(p.Accepted.DESCRIPTOR,))
    sender = await clients.amqp10.sender(address_of(queue.name), source=source)
    assert await sender.send(text.encode(), application=_headers(color, group)) == p.ACCEPTED
    await sender.detach()


async def sqs(clients, queue, text, *, color="grey", group=None, delay_s=0):
    attributes = _headers(color, group).items()
    parameters = {
        "MessageAttributes": {k: {"DataType": "String", "StringValue": v} for k, v in attributes}
    }
    if queue.name.endswith(".fifo"):
        parameters["MessageGroupId"] = group or text
        parameters["MessageDeduplicationId"] = str(next(clients.numbers))
    await clients.sqs.send(queue.name, text, DelaySeconds=delay_s, **parameters)


async def stomp(clients, queue, text, *, color="grey", group=None, delay_s=0):
    headers = {**_headers(color, group), "AMQ_SCHEDULED_DELAY": 1_000 * delay_s or None}
    await clients.stomp.publish(f"/queue/{queue.name}", text.encode(), **headers)


async def openwire(clients, queue, text, *, color="grey", group=None, delay_s=0):
    properties = {"color": color, **({"AMQ_SCHEDULED_DELAY": 1_000 * delay_s} if delay_s else {})}
    await clients.jms.send(WireQueue(queue.name), text, properties=properties, group_id=group)


async def redis(clients, queue, text, *, color="grey", group=None):
    fields = ["value", text, *(word for pair in _headers(color, group).items() for word in pair)]
    await clients.redis.call("XADD", queue.topic, "*", *fields)


async def kafka(clients, queue, text, *, color="grey", group=None):
    now_ms = clients.node.clock.wall_ms()
    headers = [(name, value.encode()) for name, value in _headers(color, group).items()]
    records = plain_records([(now_ms, None, text.encode(), headers)])
    batch = framed(0, KafkaBatchHeader(0, 0, now_ms, now_ms, -1, -1, -1, 1), records)
    outcome = await produce(clients.kafka, batch, topic=queue.topic)
    assert isinstance(outcome, int), outcome


DELAYING = (native, amqp, sqs, stomp, openwire)
SENDERS = (*DELAYING, amqp10, redis, kafka)
