"""Changes the rights of a deployment's restricted user, and knows what it must not read."""

from tests.simulation.whole.deployed.configuration import DEFAULT_DEAD_LETTERS, PREFIX
from tests.simulation.whole.deployed.connections import Connections
from tests.simulation.whole.ledger import now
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
        self._former_sources = {}  # with the time until which they fed a queue's records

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
        await self._change(self._site.client.security.revoke, right, resource)

    async def _change(self, call, right, resource):
        self.has_changed = True
        await self._site.insist(call, _USER, _ACTIONS[right], topic=resource, deny=True)
        await self._site.catch_up()

    def inherit(self, name, original):
        """Notes that the original's records live on, in a copy or in a deleted queue's topic."""
        self._former_sources[name] = self._history.configuration.sources_of(original), now()

    def check_read(self, message, queue, reader):
        """A deny entry follows a message for as long as the route that it took exists."""
        configuration = self._history.configuration
        sources = configuration.sources_of(queue)
        former, until = self._former_sources.get(queue, ((), 0.0))
        if message.sending.ended_at < until:
            sources |= former
        if queue == DEFAULT_DEAD_LETTERS and message.poisoned_in == {message.key}:
            sources |= message.poisoned_in - self._history.deleted
        marks = sorted({queue, message.exchange or message.key} & sources & self.denied["read"])
        text = f"{reader} has read {message} in {queue} despite a deny on {marks}"
        self._site.require(not marks, "denied message read", text)
        self._site.world.facts["deployment: read by the restricted user"] += 1
