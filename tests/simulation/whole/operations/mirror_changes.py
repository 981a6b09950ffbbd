"""Creates, pauses, deletes, recreates and promotes mirrors and drains between two used sites."""

import asyncio

from quorumq.errors import AlreadyExists, NotFound
from tests.simulation.mirrors.sockets import SocketLink
from tests.simulation.whole.features.mirrors import MirrorOperator
from tests.simulation.whole.operations import senders, shop
from tests.simulation.whole.operations.shop import PAYMENTS

_MIRROR, _DRAIN = "branch", "returns"
_SHOP = "|".join([shop.NAMES, *(f"^{name}" for name in (PAYMENTS, *shop.DEAD_LETTER_QUEUES))])


async def _delete(site, name, **options):
    mirrors = site.client.mirrors
    await site.insist(mirrors.delete_mirror, name, unless=NotFound, **options)
    await site.eventually(
        "mirror is not deleted", lambda: site.insist(mirrors.get_mirror, name, unless=NotFound)
    )


class MirrorChanges:
    """Mirrors the shop to a site that has resources of its own.

    `inspect` is awaited whenever the mirror is current, and `new_secret` returns a value that the
    source's restricted user must not read.
    """

    def __init__(self, source, standby, *, inspect, new_secret):
        self._source = source
        self._standby = standby
        self._mirrors = standby.client.mirrors
        self._operator = MirrorOperator(standby.cluster, standby.client)
        self._inspect = inspect
        self._new_secret = new_secret

    async def run(self, random):
        await self._create(random)
        if random.random() < 0.7:
            await _delete(self._standby, _MIRROR, delete_topics=True)
            await self._create(random)
            self._source.world.facts["operator: mirror recreated"] += 1

    async def _create(self, random):
        source, admin = self._source, self._source.client.admin
        await asyncio.sleep(random.uniform(0.0, 3.0))
        await source.insist(admin.create_topic, PAYMENTS, unless=AlreadyExists)
        await source.insist(senders.redis, source, PAYMENTS, self._new_secret())
        await self._standby.insist(
            self._mirrors.create_mirror,
            _MIRROR,
            "quorumq://node-1:9400",
            pattern=random.choice(
                [_SHOP, _SHOP, f"^{PAYMENTS}|^{shop.FAILED}", f"{_SHOP}|work|^delay"]
            ),
            include_security=random.random() < 0.85,
        )
        await self._until_current()
        if is_paused := random.random() < 0.3:
            await self._mirrors.pause_mirror(_MIRROR)
        if random.random() < 0.5:
            await source.insist(admin.delete_topic, PAYMENTS, unless=NotFound)
        await asyncio.sleep(random.uniform(0.5, 2.0))
        if is_paused:
            await self._mirrors.resume_mirror(_MIRROR)
        await self._until_current()
        await self._inspect()

    async def _until_current(self):
        await self._operator.until(_MIRROR, lambda one: one.topics and not one.is_copying)

    async def finish(self, random):
        """Needs a source without clients, because a planned promotion makes it read-only."""
        source, standby = self._source, self._standby
        ending = random.choice(["deleted", "forced", "promoted"])
        if ending != "deleted":
            await self._until_current()
            await self._operator.promote(_MIRROR, force=ending == "forced")
        if ending == "promoted":
            copies = await standby.values(shop.FAILED)
            originals = await source.values(shop.FAILED)
            standby.require(copies == originals, "promoted copy differs", (copies, originals))
        await _delete(standby, _MIRROR, delete_topics=True)
        cluster_id = (await standby.client.admin.get_cluster()).cluster_id
        for outgoing in await source.insist(source.client.mirrors.list_mirrors):
            if outgoing.peer_cluster_id == cluster_id:
                await _delete(source, outgoing.name)
        source.world.facts[f"operator: mirror {ending}"] += 1


class Drain:
    """Moves a queue of the second site to the first, where nobody consumes it until the end."""

    def __init__(self, source, target):
        self._source = source
        self._target = target

    async def run(self, random):
        await asyncio.sleep(random.uniform(0.1, 3.0))
        SocketLink(self._source.cluster.nodes[1], self._source.world.patch, self._source.name)
        for _ in range(random.choice([0, 1, 1, 2])):
            await self._move(random)

    async def _move(self, random):
        source, target, world = self._source, self._target, self._source.world
        queue = world.name(_DRAIN).replace("#", "-")
        # A fault can delay the drain or the consumer until the queue is really idle.
        expiry = {} if world.has_faults or random.random() < 0.3 else {"idle_expiry_ms": 2_500}
        await target.insist(target.client.routing.declare_queue, queue, **expiry)
        await target.insist(
            target.client.mirrors.create_mirror,
            _DRAIN,
            random.choice([f"stomp://{source.name}:61613", f"openwire://{source.name}:61616"]),
            drain=True,
            options={"queues": queue},
        )
        sent = [world.name(_DRAIN).encode() for _ in range(random.choice([2, 5]))]
        for value in sent:
            await senders.stomp_queue(source, queue, value)
            await asyncio.sleep(random.uniform(0.5, 1.5))

        async def find_missing():
            arrived = await target.values(queue)
            return "" if arrived == sent else f"{queue} has {arrived} of {sent}"

        await target.eventually("lost or repeated by a drain", find_missing)
        if random.random() < 0.5:
            await MirrorOperator(target.cluster, target.client).promote(
                _DRAIN, allow_data_loss=True
            )
        await _delete(target, _DRAIN)
        world.facts["operator: drains"] += 1
