"""Reaches one cluster through its faults, with the Python client and the wire protocols."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.api.auth.options import AuthMode, SecurityOptions
from quorumq.errors import (
    NotFound,
    OffsetOutOfRange,
    PermissionDenied,
    QuorumqError,
    Unauthenticated,
)
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.amqp10.client import Ended
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.mqtt.harness import MqttCluster
from tests.simulation.openwire.client import Thrown
from tests.simulation.redis.harness import ErrorReply, RedisCluster
from tests.simulation.sqs.harness import CallError
from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import StompCluster
from tests.simulation.whole.ledger import now

_PATIENCE_S = 40.0
_CALM_PATIENCE_S = 15.0


class Refused(Exception):
    """Stands for an error code in an answer."""


FAILURES = (
    *(QuorumqError, ClosedByServer, MqttFailure, Thrown, ErrorReply, CallError, StompFailure),
    *(Ended, Refused, ConnectionError, TimeoutError),
)


def check_logins(cluster):
    """Applies rights to the clients that log in, and leaves the others unrestricted."""
    security = SecurityOptions(mode=AuthMode.PERMISSIVE)
    cluster.service_options = replace(cluster.service_options, security=security)


class Site:
    def __init__(self, name, world, cluster, client):
        self.name = name
        self.world = world
        self.cluster = cluster
        self.client = client
        self._random = world.fork_random()

    def require(self, condition, rule, text):
        if not condition:
            self.world.violations.append((rule, f"{text} ({self.name} at {now():.3f})"))

    async def insist(self, call, *arguments, unless=(), **named):
        """Repeats a call until it succeeds. Returns None after an error of a kind in `unless`."""
        deadline = now() + _PATIENCE_S
        while True:
            try:
                return await call(*arguments, **named)
            except unless:
                return None
            except FAILURES as error:
                if now() > deadline or not self.world.has_faults:
                    raise
                self.world.tolerate(error)
            await asyncio.sleep(0.3)

    async def eventually(self, rule, find_problem):
        deadline = now() + (_PATIENCE_S if self.world.has_faults else _CALM_PATIENCE_S)
        while problem := await find_problem():
            if now() > deadline:
                break
            await asyncio.sleep(1.0)
        self.require(not problem, rule, problem)

    async def catch_up(self):
        """Waits until all running nodes know the catalog's latest change."""
        brokers = self.cluster.brokers

        def has_controller():
            groups = (one.cluster.host.groups.get(CONTROLLER_GROUP_ID) for one in brokers())
            return any(one is not None and one.is_leader for one in groups)

        await self.cluster.until(has_controller, "controller")
        version = max(one.catalog.version for one in brokers())
        await self.cluster.until(
            lambda: all(one.catalog.version >= version for one in brokers()), "current catalogs"
        )

    async def values(self, topic, client=None):
        async def read():
            while True:
                try:
                    async with (client or self.client).reader(topic, follow=False) as reader:
                        return [record.value or b"" async for record in reader]
                except OffsetOutOfRange:  # A trim has overtaken the reader.
                    continue

        return await self.insist(read, unless=(NotFound, PermissionDenied)) or []

    async def readable_with(self, token):
        """Returns the values of all topics of all namespaces that the token can read."""
        topics = await self.insist(self.client.admin.list_topics)
        async with await self.insist(self.world.connect, self.cluster, token) as client:
            return {topic.name: await self.values(topic.name, client) for topic in topics}

    async def accepts(self, token):
        client = await self.insist(self.world.connect, self.cluster, token, unless=Unauthenticated)
        if client is not None:
            await client.close()
        return client is not None

    async def node(self):
        nodes = self.cluster.nodes.values()
        await self.cluster.until(lambda: any(one.is_listening for one in nodes), "running node")
        return self._random.choice([one for one in nodes if one.is_listening])

    @asynccontextmanager
    async def mqtt(self, client_id, **options):
        client = MqttCluster.socket(self.cluster, (await self.node()).node_id)
        try:
            await client.open(client_id, **options)
            yield client
        finally:
            client.drop()

    @asynccontextmanager
    async def stomp(self, **headers):
        client = StompCluster.socket(self.cluster, (await self.node()).node_id)
        try:
            await client.open(**headers)
            yield client
        finally:
            client.drop()

    async def redis(self, *command):
        with closing(RedisCluster.connect(self.cluster, (await self.node()).node_id)) as client:
            return await client.call(*command)
