"""Checks that messages pass between STOMP and OpenWire clients."""

from node.base.filters.java_values import JavaInt
from node.protocols.activemq.openwire import commands as c
from tests.simulation.openwire.client import properties_of, text_of
from tests.simulation.openwire.harness import OpenWireCluster, with_openwire
from tests.simulation.stomp.client import StompClient


class BothProtocols(OpenWireCluster):
    protocols = ("stomp", "openwire")


@with_openwire(kind=BothProtocols)
async def test_a_stomp_client_answers_the_request_of_a_jms_client(cluster):
    jms, stomp = (
        await cluster.connect(),
        StompClient(cluster.nodes[1].stomp, ("10.0.0.2", 1)),
    )
    await stomp.open()
    replies = await jms.temporary()
    consumer = await jms.consume(replies)
    await stomp.subscribe("/queue/requests", selector="size > 5")
    for text, size in (("small", 1), ("grüße", 7)):
        fields = {"reply_to": replies, "correlation_id": "c1", "priority": 7}
        properties = {"size": JavaInt(size)}
        await jms.send(c.WireQueue("requests"), text, properties=properties, **fields)
    (request,) = await stomp.take()
    assert (request.body.decode(), request["size"], request["priority"]) == ("grüße", "7", "7")
    await stomp.publish(
        request["reply-to"], request.body, correlation_id=request["correlation-id"], size=8
    )
    reply = await consumer.receive()
    assert (text_of(reply), properties_of(reply)) == ("grüße", {"size": "8"})
    assert reply.message.correlation_id == "c1"
