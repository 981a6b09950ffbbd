"""Plays the steps of a deployment's publishers and consumers, and enters them in its History."""

import asyncio
from contextlib import asynccontextmanager

from tests.deployments import model
from tests.simulation.whole.deployed.connections import ANONYMOUS_ONLY, Connections
from tests.simulation.whole.deployed.consumers import CONSUMERS, Native
from tests.simulation.whole.deployed.history import Message, Span
from tests.simulation.whole.deployed.publishers import ACTIVEMQ, PUBLISHERS, expressible
from tests.simulation.whole.ledger import now
from tests.simulation.whole.operations.site import FAILURES

_REQUEST_TIMEOUT_S = 3.0
_DELIVERY_S = 0.05
_UNSUPPORTED = "a Redis consumer group cannot read"  # such as a message group


class Traffic:
    def __init__(self, site, history, rights):
        self.consumers = {}
        self.may_have_open_transaction = False
        self._site = site
        self._facts = site.world.facts
        self._history = history
        self._rights = rights

    def _connections(self, step):
        if step.is_restricted and step.protocol not in ANONYMOUS_ONLY:
            return self._rights.connections()
        return Connections(self._site)

    @asynccontextmanager
    async def _attempt(self, step, *, may_fail=False):
        is_denied = step.is_restricted and self._rights.has_changed
        try:
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                yield
        except FAILURES as error:
            if not (may_fail or is_denied or _UNSUPPORTED in str(error)):
                self._site.world.tolerate(f"{step}: {error!r}")

    async def publish(self, step):
        step = expressible(step)
        configuration = self._history.configuration
        # Some protocols would create the missing queue.
        if (step.exchange or step.key) not in {*configuration.queues, *configuration.exchanges}:
            return
        routes = configuration.routes(step.exchange, step.key, step.headers)
        may_refuse = any(configuration.queues[one].refuses for route in routes for one in route)
        for body in step.bodies:
            async with self._attempt(step, may_fail=may_refuse or not all(routes)):
                await self._send(step, self._new_message(step, body))
                continue
            self.may_have_open_transaction |= step.transaction == "commit"
            break

    def _new_message(self, step, body):
        self._history.messages[body] = Message(
            body,
            step.protocol,
            step.exchange,
            step.key,
            Span(now()),
            headers=step.headers,
            is_persistent=step.is_persistent,
            expires=step.properties.get("ttl_ms") == 0,
            has_group=step.protocol in ACTIVEMQ and "group_id" in step.properties,
            has_key=step.protocol == "mqtt" or "group_id" in step.properties,
            is_rolled_back=step.transaction == "rollback",
        )
        return self._history.messages[body]

    async def _send(self, step, message):
        with self._connections(step) as connections:
            await PUBLISHERS[step.protocol](connections, step, message.body)
        if message.is_rolled_back:
            return
        message.sending.ended_at = now()
        self._facts[f"deployment: published by {step.protocol}"] += 1
        is_denied = (
            connections.token and (step.exchange or step.key) in self._rights.denied["write"]
        )
        self._site.require(not is_denied, "published without a right", message)

    async def subscribe(self, step):
        settings = self._history.configuration.queues.get(step.queue)
        if settings is None:
            return
        kind = CONSUMERS[step.protocol]
        if settings.is_stream and not kind.reads_streams:
            kind = Native
        consumer = kind(self._connections(step), step, is_stream=settings.is_stream)
        if consumer.removes:
            self._history.consumed_since.setdefault(step.queue, now())
        async with self._attempt(step):
            await consumer.open()
            self.consumers[step.consumer] = consumer
        if step.consumer in self.consumers:
            await self._receive(consumer)
        else:
            consumer.connections.close()

    async def _receive(self, consumer):
        if not consumer.pulls:
            await asyncio.sleep(_DELIVERY_S)
        if consumer.room > 0 or not consumer.pulls:
            await self._collect(consumer)

    async def collect_pushed(self, *, checks_rights=True):
        """Judges what has arrived by the rights of this moment."""
        await asyncio.sleep(_DELIVERY_S)
        for one in self.consumers.values():
            if not one.pulls:
                await self._collect(one, checks_rights=checks_rights)

    async def _collect(self, consumer, *, checks_rights=True):
        async with self._attempt(consumer.step):
            for body, handle in await consumer.receive():
                message = self._history.messages[body]
                self._enter(consumer, message, handle)
                if checks_rights and consumer.connections.token:
                    self._rights.check_read(message, consumer.queue, consumer.step)

    def _enter(self, consumer, message, handle):
        consumer.held.append((message, handle))
        if consumer.queue not in self._history.copies:
            message.seen_in.add(consumer.queue)
        action = "browsed" if consumer.is_browser else "consumed"
        self._facts[f"deployment: {action} by {consumer.step.protocol}"] += 1

    async def settle(self, name, outcome):
        if (consumer := self.consumers.get(name)) is None:
            return
        if not consumer.held:
            await self._receive(consumer)
        if not consumer.removes:
            outcome = "ack"
        if not consumer.held or outcome not in consumer.outcomes:
            return
        message, handle = consumer.held.pop(0)
        if consumer.removes and outcome in ("ack", "commit"):
            message.acknowledged_in.add(consumer.queue)
        if outcome == "reject":
            message.rejected_in.add(consumer.queue)
            if consumer.step.protocol in ACTIVEMQ:
                message.poisoned_in.add(consumer.queue)
            elif consumer.step.protocol.startswith("amqp"):
                message.discarded_in.add(consumer.queue)
        async with self._attempt(consumer.step):
            await consumer.settle(handle, outcome)
            self._facts[f"deployment: outcome {outcome}"] += 1

    async def pause(self, name):
        if consumer := self.consumers.get(name):
            async with self._attempt(consumer.step):
                await consumer.pause()

    async def disconnect(self, name, *, is_abrupt=False):
        if (consumer := self.consumers.pop(name, None)) is None:
            return
        with consumer.connections:
            if not consumer.pulls:
                await self._collect(consumer)
            if not is_abrupt:
                async with self._attempt(consumer.step):
                    await consumer.leave()

    async def take(self, step):
        name = self._site.world.name("taker")
        await self.subscribe(
            model.Subscribe(
                name,
                step.protocol,
                step.queue,
                len(step.outcomes),
                is_restricted=step.is_restricted,
            )
        )
        for outcome in step.outcomes:
            await self.settle(name, outcome)
        await self.disconnect(name)
