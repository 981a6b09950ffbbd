"""A STOMP rejection moves a message of the release to the default dead-letter queue."""

import asyncio

from tests.activemq.stomp.peer import peers

QUEUE = "/queue/rejecting"


async def check(cluster, client):
    def reject_and_expect_in(destination):
        with peers([cluster.nodes[1].stomp_endpoint]) as connect:
            worker = connect()
            worker.subscribe(QUEUE, "client-individual")
            worker.settle("nack", worker.take()[0])
            worker.subscribe(destination, id="2")
            assert worker.bodies(1) == ["poison"]

    def send():
        with peers([cluster.nodes[1].stomp_endpoint]) as connect:
            connect().send(QUEUE, "poison")

    await client.routing.declare_queue("rejecting")
    await asyncio.to_thread(send)
    yield
    await asyncio.to_thread(reject_and_expect_in, "/queue/ActiveMQ.DLQ")
