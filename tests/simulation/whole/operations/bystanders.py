"""Gives a site a queue, a topic, a user and remote objects that no operation at that site names.

Their owner keeps publishing, which must always work, and nothing else may change them.
"""

import asyncio

from quorumq.errors import AlreadyExists, NotFound
from tests.simulation.whole.operations import senders
from tests.simulation.whole.operations.site import FAILURES


async def create_user(site, name, actions, resource, *, denied=()):
    """Returns the CreateTokenResponse of the new user."""
    security = site.client.security
    await site.insist(security.create_user, name, unless=AlreadyExists)
    for pattern in denied:
        await site.insist(security.grant, name, "consume", topic=pattern, deny=True)
    await site.insist(security.grant, name, actions, topic=resource)
    return await site.insist(security.create_token, name)


class Bystanders:
    """The user may read everything but the names with `prefix` and those that match `denied`."""

    def __init__(self, site, prefix, *denied):
        self._site = site
        self._queue = f"{prefix}.queue"
        self._topic = f"{prefix}.log"
        self._user = f"restricted-{site.name}"
        self._denied = [f"default/{prefix}.*", *denied]
        self._secret = f"secret-{site.name}"
        self._sent = {self._queue: [], self._topic: []}
        self._confirmed = set()
        self._token = ""
        self._definitions = None

    async def create(self):
        site, client = self._site, self._site.client
        tiered = {} if site.cluster.remote is None else {"local_retention_bytes": 1}
        await client.admin.create_topic(self._topic, **tiered)
        await client.routing.declare_queue(self._queue)
        await client.routing.bind(senders.EXCHANGE, queue=self._queue, routing_key=self._queue)
        await client.mqtt.set_mapping(
            senders.mqtt_topic(self._queue), topic=self._queue, direction="in"
        )
        created = await create_user(site, self._user, "consume", "*/*", denied=self._denied)
        self._token = created.secret
        for name in [self._queue, self._topic] * 3:
            await self._send(senders.native, name, self.new_secret())
        self._definitions = await self._describe()

    def new_secret(self):
        """Returns a value that the restricted user must never read."""
        return self._site.world.name(self._secret).encode()

    async def publish(self, random):
        await self._send(senders.native, self._topic, self.new_secret())
        # Others may bind or subscribe to these keys, so the message is no secret.
        value = self._site.world.name("routed").encode()
        await self._send(random.choice([senders.amqp, senders.mqtt]), self._queue, value)
        await asyncio.sleep(random.uniform(1.0, 3.0))

    async def _send(self, sender, name, value):
        site = self._site
        self._sent[name].append(value)
        try:
            await sender(site, name, value)
        except FAILURES as error:
            has_faults = site.world.has_faults and site.cluster is site.world.cluster
            site.require(has_faults, "bystander cannot publish", f"{name}: {error!r}")
        else:
            self._confirmed.add(value)

    async def _describe(self):
        client = self._site.client
        queue = await client.policies.get_effective_settings(queue=self._queue)
        topic = await client.policies.get_effective_settings(topic=self._topic)
        for one in (queue, topic):
            one.settings.ClearField("replication_factor")  # It grows with the cluster.
        return {
            "queue settings": queue.settings,
            "topic settings": topic.settings,
            "bindings": await client.routing.list_bindings(namespace="default", queue=self._queue),
            "rights": await client.security.list_acls(self._user),
            "tokens": [one.token_id for one in await client.security.list_tokens(self._user)],
        }

    async def _waiting(self):
        found = self._site.client.admin.browse_records(self._queue, "queue")
        return [one.record.value async for one in found]

    async def check_unchanged(self):
        site = self._site
        definitions = await site.insist(self._describe, unless=NotFound) or {}
        for part, before in self._definitions.items():
            after = definitions.get(part)
            site.require(after == before, "bystander changed", f"{part}: {before} became {after}")
        self._compare(self._queue, await site.insist(self._waiting, unless=NotFound) or [])
        try:
            self._compare(self._topic, await site.values(self._topic))
        except FAILURES as error:
            site.require(False, "bystander unreadable", repr(error))
        site.world.facts["operator: bystanders checked"] += 1

    def _compare(self, name, found):
        expected = [one for one in self._sent[name] if one in self._confirmed or one in found]
        text = f"{name} has {found} instead of {expected}"
        self._site.require(sorted(found) == sorted(expected), "bystander changed", text)

    async def check_hidden(self, site):
        """Also applies to another site, to which a mirror may have copied the user."""
        if site is not self._site and not await site.accepts(self._token):
            return
        for topic, values in (await site.readable_with(self._token)).items():
            leaked = [one for one in values if one.startswith(self._secret.encode())]
            site.require(not leaked, "restricted user reads a secret", f"{topic}: {leaked[:3]}")
            site.world.facts["operator: records read by a restricted user"] += len(values)
