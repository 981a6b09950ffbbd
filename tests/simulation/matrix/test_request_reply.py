"""Counts the evaluations when each reply is awaited with a selector of its own."""

from node.api.context import RequestContext
from node.base.filters.selector import Selector
from node.protocols.activemq.openwire.commands import WireQueue
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.receivers import SELECTING

BACKLOG = 300


def test_no_protocol_evaluates_the_backlog_again(monkeypatch):
    evaluations, selects = [], Selector.selects
    monkeypatch.setattr(Selector, "selects", lambda *args: evaluations.append(0) or selects(*args))

    async def scenario(clients):
        queue, counts = await creators.amqp_classic(clients, "replies"), {}
        headers = (Header(name="color", value=b"old %d" % n) for n in range(BACKLOG))
        orphans = [Record(headers=[header]) for header in headers]
        await clients.api.publisher.publish(queue.topic, orphans, RequestContext())
        for number, kind in enumerate((SELECTING[0], *SELECTING)):
            evaluations.clear()
            async with kind(clients, queue, selector=f"color = 'new {number}'") as receiver:
                await senders.amqp(clients, queue, "reply", color=f"new {number}")
                assert await receiver.drain() == ["reply"]
            counts[kind.__name__] = len(evaluations)
        evaluations.clear()
        polling = await clients.jms.consume(WireQueue(queue.name), 0, selector="color = 'none'")
        assert (await polling.pull(-1)).message is None
        counts["receiveNoWait"] = len(evaluations)
        assert max(counts.values()) <= 2, counts

    with_every_client.run(scenario)
