"""Plays a generated deployment, whose queues, routes, policies and rights change under traffic."""

import asyncio
from functools import partial

from tests.deployments import vocabulary
from tests.deployments.choices import Repertoire
from tests.deployments.generator import generate
from tests.deployments.model import DeclareQueue, Take, substituted
from tests.simulation.whole.deployed import changes, final_checks
from tests.simulation.whole.deployed.configuration import PREFIX
from tests.simulation.whole.deployed.consumers import CONSUMERS
from tests.simulation.whole.deployed.player import Player
from tests.simulation.whole.deployed.publishers import PUBLISHERS
from tests.simulation.whole.operations.site import Site, check_logins

_STEPS = 30
_FOCUSED_STEPS = 60
_REPERTOIRE = Repertoire(
    publishers=tuple(PUBLISHERS),
    consumers=tuple(CONSUMERS),
    origins=changes.ORIGINS,
    queue_types=("classic", "quorum", "stream", "quorum", "stream", *changes.OWN_TYPES),
    exchange_types=vocabulary.EXCHANGE_TYPES + vocabulary.PLUGIN_EXCHANGE_TYPES,
    placements=("", "dedicated"),
    # Each protocol converts these headers in its own way, which the parity suites compare.
    without={*vocabulary.BINDING_HEADERS, "CC", "BCC", "x-stream-filter-value"} - {"colour"},
)


def prepare_required(world, random):
    check_logins(world.cluster)
    world.deployment = _Run(world, random)
    if world.upgraded.is_set():
        world.before_traffic.append(world.deployment.set_up)


async def operate_required(world, _random):
    if not world.upgraded.is_set():
        await world.upgraded.wait()
        await world.deployment.set_up()
    await world.deployment.play()


class _Run:
    def __init__(self, world, random):
        self._world = world
        self._random = random
        length = _FOCUSED_STEPS if world.focus else _STEPS
        drawn = generate(random.getrandbits(32), _REPERTOIRE, length)
        self._deployment = substituted(drawn, "@", PREFIX)
        # The offsets of a Kafka group keep a topic when its queue is deleted.
        self._analytics = []
        if random.random() < 0.3:
            queues = [one.queue for one in self._deployment.setup if isinstance(one, DeclareQueue)]
            self._analytics = [Take("kafka", queue, ("ack",)) for queue in queues]

    async def set_up(self):
        world = self._world
        self._player = Player(Site("deployment", world, world.cluster, world.client))
        await self._player.set_up(self._deployment.setup)

    async def play(self):
        for step in (*self._analytics, *self._deployment.steps, *self._analytics):
            await self._player.play(step)
            await asyncio.sleep(self._random.choice([0.0, 0.0, 0.1]))
        # A standby may take over after the traffic.
        self._world.after_traffic.insert(0, partial(final_checks.run, self._player, self._random))
