"""Sets up a cluster whose JMS clients log in as users with rights."""

from dataclasses import replace

from node.api.auth.options import AuthMode
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.secured import Secured
from tests.simulation.destinations.harness import with_destinations


class Users(Secured):
    async def jms(self, name, *rights, **options):
        """Returns the connection of a new user, which has logged in."""
        context = (await self.user(name, *rights))()
        await self.manage.queues.list(context)
        return self.cluster.jms(context=lambda: replace(context), **options)

    async def channel(self, user):
        return await self.cluster.channel(user=user, password=self.tokens[user].secret)

    async def publish(self, who, key, exchange=""):
        request = routing.PublishRequest(exchange=exchange, records=[Record(subject=key)])
        return await self.manage.routing.publish(request, who())


@with_destinations(auth=AuthMode.REQUIRED).extend
async def with_users(cluster):
    yield Users(cluster)
