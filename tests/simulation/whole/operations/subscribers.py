"""Plays one lasting subscriber of each kind, and records what it has received."""

import asyncio
from contextlib import suppress

from jepsen.clients.mqtt_packets import FAILURE
from quorumq.errors import AlreadyExists
from tests.simulation.mqtt.harness import NEVER_EXPIRES
from tests.simulation.redis.harness import ErrorReply
from tests.simulation.whole.ledger import NEVER, now
from tests.simulation.whole.operations import senders
from tests.simulation.whole.operations.site import Refused

_VISIT_S = 0.4
_LEASE_S = 2


class Subscriber:
    """Is owed every confirmed message of its `source` that was sent after `excused_until`.

    `causes` has the reasons for which its queue was asked to remove messages.
    """

    may_lose_leases = False  # The operator takes them away.

    def __init__(self, site, source):
        self.site = site
        self.source = source
        self.received = set()
        self.acknowledged_at = {}  # by value
        self.causes = set()
        self.cancelled = set()
        self.excused_until = -NEVER
        self._begun_removals = 0
        self._ended_removals = 0

    def __repr__(self):
        return f"{type(self).__name__} of {self.source}"

    @property
    def topic(self):
        return self.source

    async def queue(self):
        """Returns the topic and the subscription that hold its messages."""
        return self.topic, "queue"

    def begin_removal(self):
        self._begun_removals += 1
        self.excused_until = NEVER

    def end_removal(self):
        self._ended_removals += 1

    async def visit(self):
        """Subscribes again, in case that the queue has gone, and acknowledges what arrives."""
        ended_before = self._ended_removals
        await self._consume()
        if self._begun_removals == ended_before:
            self.excused_until = min(self.excused_until, now())

    def _receive(self, value, asked_at):
        is_new = asked_at <= self.acknowledged_at.get(value, NEVER)
        self.site.require(is_new, "acknowledged message returned", f"{value} to {self}")
        self.received.add(value)
        self.site.world.facts[f"operator: received by {type(self).__name__}"] += 1

    def _acknowledged(self, value, asked_at):
        """A late acknowledgement also succeeds for a message that has left otherwise."""
        if now() < asked_at + _LEASE_S and not self.may_lose_leases:
            self.acknowledged_at.setdefault(value, now())

    async def _acknowledge_frames(self, client, asked_at):
        for frame in await client.take_within(_VISIT_S):
            self._receive(frame.body, asked_at)
            await client.ack(frame)
            if not client.errors:
                self._acknowledged(frame.body, asked_at)


class NativeWorker(Subscriber):
    dead_letter_topic = "rejects"

    async def queue(self):
        return self.topic, "workers"

    async def _consume(self):
        client, queue = self.site.client, await self.queue()
        with suppress(AlreadyExists):
            await client.admin.create_subscription(
                *queue, kind="queue", dead_letter_topic=self.dead_letter_topic
            )
        asked_at = now()
        pulled = await client.pull(*queue, 100, wait_ms=200, lease_ms=_LEASE_S * 1000)
        for one in pulled:
            self._receive(one.record.value, asked_at)
        await client.settle([one.receipt for one in pulled])
        for one in pulled:
            self._acknowledged(one.record.value, asked_at)


class DurableWildcard(Subscriber):
    async def queue(self):
        found = await self.site.client.routing.get_queue(f"durable:shop:all:{self.source}")
        return found.topic, found.subscription

    async def _consume(self):
        asked_at = now()
        async with self.site.stomp(client_id="shop") as client:
            durable = {"subscriptionName": "all"}
            await client.subscribe(f"/topic/{self.source}.>", "client-individual", activemq=durable)
            await self._acknowledge_frames(client, asked_at)
            await client.call("DISCONNECT")


class ConnectedWildcard(Subscriber):
    """Logs in with `token`, and subscribes again only if the broker has ended its consumer."""

    may_lose_leases = True
    token = ""
    _client = None

    async def _consume(self):
        site, routing = self.site, self.site.client.routing
        await routing.declare_queue(self.source)
        await routing.bind(senders.EXCHANGE, queue=self.source, routing_key="shop.#")
        if self._client is not None and (self._client.errors or self._client.is_closed):
            self._client.drop()
            self._client = None
        if self._client is None:
            self._opened_at = now()
            connection = site.stomp(login=":token", passcode=self.token)
            client = await site.world.resources.enter_async_context(connection)
            await client.subscribe(f"/queue/{self.source}.>", "client-individual")
            self._client = client
        await self._acknowledge_frames(self._client, self._opened_at)


class MqttSession(Subscriber):
    """MQTT does not confirm acknowledgements, so a message may arrive again."""

    def __init__(self, site, source, client_id):
        super().__init__(site, source)
        self.client_id = client_id

    @property
    def topic(self):
        return f"mqtt-session-{self.client_id}"

    async def _consume(self):
        persistent = {"clean_start": False, "session_expiry": NEVER_EXPIRES}
        async with self.site.mqtt(self.client_id, **persistent) as client:
            try:
                if await client.subscribe("shop/#") >= FAILURE:
                    raise Refused("SUBACK")
                await asyncio.sleep(_VISIT_S)
                await client.disconnect()
            finally:
                client.auto_ack = False
                for message in client.messages:
                    self._receive(message.payload, now())


class RedisGroup(Subscriber):
    """Trims the entries that the group reports as done, as Redis applications do."""

    def __init__(self, site, source):
        super().__init__(site, source)
        self.key = source
        self.key_lock = asyncio.Lock()

    @property
    def topic(self):
        return self.key

    async def queue(self):
        return self.key, "packers"

    async def _consume(self):
        async with self.key_lock:
            try:
                await self.site.redis("XGROUP", "CREATE", self.key, "packers", "$")
            except ErrorReply as error:
                if "BUSYGROUP" not in str(error):
                    raise
            await self._read("0")
            await self._read(">")
            await self._trim()

    async def _read(self, start):
        redis, asked_at = self.site.redis, now()
        group = "GROUP", "packers", "ann"
        found = await redis("XREADGROUP", *group, "COUNT", 3, "STREAMS", self.key, start)
        for entry_id, fields in found[0][1] if found else ():
            value = fields and fields[fields.index(b"value") + 1]
            if value:
                self._receive(value, asked_at)
            if await redis("XACK", self.key, "packers", entry_id) and value:
                self.acknowledged_at.setdefault(value, now())

    async def _trim(self):
        for fields in await self.site.redis("XINFO", "GROUPS", self.key):
            group = dict(zip(fields[::2], fields[1::2], strict=True))
            if not group[b"pending"]:
                await self.site.redis("XTRIM", self.key, "MINID", group[b"last-delivered-id"])
