"""Sends JMS requests that each have a new temporary queue for the reply, over OpenWire.

A reply reaches only its requester, and at most once. A confirmed one arrives unless the requester
has given up or lost its connection. No node accepts messages for a queue that has been deleted or
whose connection has ended, even if the queue's node has died and does not return.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from cluster.tasks import TaskGroup
from node.protocols.activemq.openwire import commands as c
from tests.simulation.openwire.client import Thrown, text_of
from tests.simulation.whole.features.jms import FAILURES, connected
from tests.simulation.whole.ledger import now

_REQUESTS = c.WireQueue("jms.requests")
_NO_SUCH_QUEUE = "InvalidDestinationException"
_REPLY_TIMEOUT_S = 1.5
_RECORDED_AFTER_S = 1.2  # A temporary queue of this age has an object in the catalog.
_AGES_S = (0.0, 0.0, 0.0, 0.995, _RECORDED_AFTER_S)  # The object is proposed after 1 s.
_PATIENCE_S = 15.0  # The cluster gives up a silent node's queues after 5 s.


async def operate(world, random):
    if world.changes_site or world.becomes_read_only:
        return
    if world.focus != "jms_requests" and world.skips("jms_requests", random, 0.6):
        return
    service = _Service(world)
    async with TaskGroup("JMS requests") as tasks:
        for role in 2 * [service.request, service.respond]:
            tasks.start(_take_turns(world, world.fork_random(), role), name=role.__name__)
    world.before_drain.append(service.check_ends)
    if world.has_faults:
        world.at_end.insert(0, service.check_death)  # Other steps may leave the cluster unusable.


async def _take_turns(world, random, role):
    while world.is_running:
        await asyncio.sleep(random.uniform(0.0, 0.2))
        with world.tolerating(*FAILURES):
            async with connected(world, random) as client:
                await role(random, client)
                if random.random() < 0.5:  # Otherwise the connection breaks.
                    await client.close(c.DELIVERED_UNKNOWN)


@dataclass
class _Request:
    """A request is delivered again after a fault, so it can have several replies."""

    is_awaited: bool = True
    sent: set = field(default_factory=set)
    confirmed: set = field(default_factory=set)
    received: set = field(default_factory=set)


class _Service:
    def __init__(self, world):
        self._world = world
        self._random = world.fork_random()
        self._requests = {}  # by temporary queue

    def _report(self, rule, text):
        self._world.violations.append((f"temporary queue: {rule}", f"{text} at {now():.3f}"))

    # --- requesters

    async def request(self, random, client):
        try:
            for _ in self._world.rounds(random):
                await self._request_once(random, client)
        finally:
            for replies in client.consumers.values():
                for unread in replies.dispatches:
                    self._enter_reply(replies.info.destination, unread)

    async def _request_once(self, random, client):
        queue = await client.temporary()
        request = self._requests[queue] = _Request()
        replies = await client.consume(queue)
        await asyncio.sleep(random.choice(_AGES_S))
        await client.send(_REQUESTS, "request", reply_to=queue)
        if random.random() < 0.8:  # Otherwise it gives up while the reply is on its way.
            await self._await_reply(queue, replies)
        request.is_awaited = False
        if random.random() < 0.7:  # Otherwise the queue lasts as long as its connection.
            replies.close()
            await client.delete(queue)
            await self._check_deletion(random, queue)

    async def _await_reply(self, queue, replies):
        with suppress(TimeoutError):
            self._enter_reply(queue, await replies.receive(_REPLY_TIMEOUT_S))
            return
        if confirmed := sorted(self._requests[queue].confirmed):
            try:
                self._enter_reply(queue, await replies.receive(_PATIENCE_S))
            except TimeoutError:
                self._report("lost reply", f"{confirmed} did not reach {queue.name}")

    def _enter_reply(self, queue, reply):
        request, text = self._requests[queue], text_of(reply)
        if text not in request.sent:
            self._report("reply for another requester", f"{text} reached {queue.name}")
        elif text in request.received:
            self._report("repeated reply", f"{text} reached {queue.name} again")
        request.received.add(text)
        self._world.facts["JMS reply received"] += 1
        self._world.acted_on("jms_requests", _REQUESTS.name)

    async def _check_deletion(self, random, queue):
        """A fault can keep a node from hearing of the deletion for a while."""
        if not self._world.has_faults:
            async with connected(self._world, random) as sender:
                if await _accepts(sender, queue):
                    self._report("outlives its deletion", queue.name)

    # --- responders

    async def respond(self, random, client):
        requests = await client.consume(_REQUESTS, random.choice([1, 10]))
        ends_at = min(self._world.ends_at, now() + random.uniform(0.5, 3.0))
        while now() < ends_at:
            with suppress(TimeoutError):
                request = await requests.receive(0.3)
                if random.random() < 0.2:
                    await self._eavesdrop(client, request.message.reply_to)
                await self._reply(client, request.message.reply_to)
                requests.ack([request])

    async def _eavesdrop(self, client, queue):
        with suppress(Thrown):
            await client.consume(queue)
            self._report("consumer of another connection", f"{client.id.value} has {queue.name}")

    async def _reply(self, client, queue):
        request, text = self._requests[queue], self._world.name("reply")
        request.sent.add(text)
        if await _accepts(client, queue, text):
            request.confirmed.add(text)
        elif request.is_awaited:
            self._world.tolerate(f"{queue.name} is unknown while its requester waits")

    # --- after the traffic

    async def check_ends(self):
        await self._expect_ended(list(self._requests), "outlives its connection")

    async def check_death(self):
        """Kills a node that has an old and a new queue, and restarts it only after the check."""
        cluster = self._world.cluster
        if len(cluster.machines) < 3:
            return
        node = await self._world.some_node(self._random)
        async with connected(self._world, self._random, node) as client:
            old = await client.temporary()
            await asyncio.sleep(_RECORDED_AFTER_S)
            new = await client.temporary()
            await node.crash()
        await self._expect_ended([old, new], "outlives its node")
        node.start()
        await cluster.until(lambda: node.is_listening, "return of the node")
        await self._expect_ended([old, new], "returns with its node")
        self._world.facts["temporary queue ended with its node"] += 2

    async def _expect_ended(self, queues, rule):
        for node in self._world.cluster.nodes.values():
            accepted = list(queues)
            with suppress(TimeoutError):
                async with asyncio.timeout(_PATIENCE_S):
                    while accepted and node.is_listening:
                        await self._drop_refused(node, accepted)
                continue
            self._report(rule, f"node {node.node_id} still knows {accepted[0].name}")

    async def _drop_refused(self, node, queues):
        with self._world.tolerating(*FAILURES):
            async with connected(self._world, self._random, node) as sender:
                while queues and not await _accepts(sender, queues[0]):
                    del queues[0]
        if queues:
            await asyncio.sleep(0.5)


async def _accepts(sender, queue, text="late"):
    """Sends a message, and returns False if the sender's node knows no such queue."""
    try:
        await sender.send(queue, text)
    except Thrown as thrown:
        if _NO_SUCH_QUEUE not in str(thrown):
            raise
        return False
    return True
