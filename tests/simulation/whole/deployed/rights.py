"""Changes the rights of a deployment's restricted user, and knows what it must not read."""

from tests.simulation.whole.deployed.configuration import DEFAULT_DEAD_LETTERS, PREFIX
from tests.simulation.whole.deployed.connections import Connections
from tests.simulation.whole.operations.bystanders import create_user

_USER = f"{PREFIX}user"
_ACTIONS = {"read": "consume", "write": "produce"}


class Rights:
    """`denied` has, by right, the names whose deny entries all nodes know."""

    def __init__(self, site, history):
        self.denied = {right: set() for right in _ACTIONS}
        self.has_changed = False
        self._site = site
        self._history = history
        self._marks = set()  # a Message, its queue and a denied name

    async def create_user(self):
        site = self._site
        self._token = (await create_user(site, _USER, [*_ACTIONS.values()], "default/*")).secret
        self.client = await site.insist(site.world.connect, site.cluster, self._token)
        site.world.resources.push_async_callback(self.client.close)

    def connections(self):
        return Connections(self._site, self.client, self._token)

    async def deny(self, right, resource):
        await self._change(self._site.client.security.grant, right, resource)

    async def allow(self, right, resource):
        self.denied[right].discard(resource)
        self._marks = {one for one in self._marks if one[2] in self.denied["read"]}
        await self._change(self._site.client.security.revoke, right, resource)

    async def _change(self, call, right, resource):
        self.has_changed = True
        await self._site.insist(call, _USER, _ACTIONS[right], topic=resource, deny=True)
        await self._site.catch_up()

    def mark_surveyed(self):
        """Notes the denied records, which must stay so when their route or queue is removed."""
        for queue in self._history.configuration.queues:
            for message, _ in self._history.content(queue):
                self._marks |= {(message, queue, one) for one in self._denied_by(message, queue)}

    def mark_copy(self, original, copy):
        self.mark_surveyed()
        self._marks |= {(m, copy, name) for m, queue, name in self._marks if queue == original}

    def _denied_by(self, message, queue):
        """Returns the denied names that the message has passed, and that feed the queue."""
        sources = self._history.configuration.sources_of(queue)
        if queue == DEFAULT_DEAD_LETTERS and message.poisoned_in == {message.key}:
            settings = self._history.configuration.queues.get(message.key)
            if settings and not settings.is_stream and settings.dead_letter_exchange is None:
                sources.add(message.key)
        names = {queue, message.exchange or message.key} & sources
        names.add(self._history.copies.get(queue, queue))
        return names & self.denied["read"]

    def check_read(self, message, queue, reader):
        marked = {one for one in self.denied["read"] if (message, queue, one) in self._marks}
        names = sorted(marked | self._denied_by(message, queue))
        text = f"{reader} has read {message} in {queue} despite a deny on {names}"
        self._site.require(not names, "denied message read", text)
        self._site.world.facts["deployment: read by the restricted user"] += 1
