"""Lets a standby of another size follow the cluster through faults, take over, and fail back.

After a planned promotion the standby replaces the cluster, so the final checks of all features
apply to it unchanged. A forced one leaves the source running, and is audited like a restore.
"""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

from cluster.tasks import TaskGroup
from quorumq import methods
from quorumq.errors import QuorumqError
from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.mirrors.harness import Link
from tests.simulation.whole import audit, mirror_copies, successors
from tests.simulation.whole.environment import WholeCluster, WholeFaults
from tests.simulation.whole.forwarding import Ring
from tests.simulation.whole.ledger import now
from tests.simulation.whole.world import World

_STEP_S_MAX = 90.0
_UNDONE_S = 30.0  # A forced promotion may undo acknowledgements from so long before its time.
_ENDINGS = "planned at rest", "planned in traffic", "forced", "forced"
# The clients of these features do not follow a promotion, or need the source until they have ended.
_NEED_THE_SOURCE = {"kafka_members", "moving_in", "mqtt", "mqtt_mappings"}
_NEED_WRITES = {"deployments", "group_shares", "operator"}


def prepare_required(world, random):
    world.mirroring = Mirroring(world, random)


def _is_current(status):
    return status.topics and not status.is_copying


class MirrorOperator:
    """Manages the mirrors of a cluster through faults."""

    def __init__(self, cluster, client):
        self.cluster, self.client = cluster, client

    async def call(self, method, request):
        """Repeats the call until the faults let it succeed."""
        deadline = now() + _STEP_S_MAX
        while True:
            try:
                return await self.client.admin._call(method, request)
            except QuorumqError:
                if now() > deadline:
                    raise
            await asyncio.sleep(0.2)

    async def status(self, name):
        return (await self.call(methods.GET_MIRROR, pb.GetMirrorRequest(name=name))).mirror

    async def until(self, name, condition):
        deadline = now() + _STEP_S_MAX
        while not condition(status := await self.status(name)):
            assert not self.cluster.failures, self.cluster.failures
            assert now() < deadline, f"the mirror is stuck: {status}"
            await asyncio.sleep(0.2)
        return status

    async def promote(self, name, *, force=False, allow_data_loss=False):
        await self.call(
            methods.PROMOTE_MIRROR,
            pb.PromoteMirrorRequest(name=name, force=force, allow_data_loss=allow_data_loss),
        )
        return (await self.until(name, lambda s: s.state == pb.MIRROR_STATE_PROMOTED)).promotion


class _Site(MirrorOperator):
    """Keeps a cluster and its client, whichever of the two the World uses at the time."""

    def __init__(self, cluster, other, random):
        super().__init__(cluster, None)
        self.link = Link(other)
        cluster.service_options = replace(cluster.service_options, connect_source=self.link.connect)
        host = replace(cluster.options.host, checkpoint_entries_max=random.choice([10, 20, 1_000]))
        cluster.options = replace(cluster.options, host=host)

    async def create(self, name):
        config = pb.MirrorConfig(source="quorumq://node-1:9400")
        await self.call(methods.CREATE_MIRROR, pb.CreateMirrorRequest(name=name, config=config))

    def serve(self, world):
        world.cluster, world.client = self.cluster, self.client


class Mirroring:
    """Is created before the cluster starts. `accompany` runs beside the traffic."""

    def __init__(self, world, random):
        self._world, self._random = world, random
        sizes = {1: [3], 3: [1] * 7 + [4], 4: [1, 1, 3]}[len(world.cluster.nodes)]
        standby = WholeCluster(world.fork_random(), nodes=random.choice(sizes))
        self._old = _Site(world.cluster, standby, random)
        self._new = _Site(standby, world.cluster, random)
        self._has_faults = world.has_faults
        self._ending = random.choice(_ENDINGS)
        if world.required & _NEED_THE_SOURCE:
            self._ending = "forced"
        elif world.required & _NEED_WRITES and self._ending == "planned in traffic":
            self._ending = "planned at rest"
        world.changes_site = self._ending != "forced"
        world.becomes_read_only = self._ending == "planned in traffic"
        self._fails_back_first = random.random() < 0.5  # The queues are drained afterwards.
        world.before_traffic.append(self._start)
        self._ring = None
        if self._ending == "forced" and "backups" not in world.required:
            self._ring = Ring(world)
            world.before_traffic.append(self._ring.create)
            world.after_restore.append(self._ring.check)

    async def _start(self):
        world, standby = self._world, self._new.cluster
        standby.take_after(world.cluster)
        world.resources.push_async_callback(standby.close)
        await standby.start()
        standby.faults = WholeFaults(standby, world.fork_random(), None)
        self._old.client = world.client
        self._new.client = await world.resources.enter_async_context(world.connect(standby))
        if world.disturb is None and self._random.random() < 0.6:
            await self._new.create("standby")

    async def accompany(self):
        world, random = self._world, self._random
        world.facts[f"mirror: {self._ending}"] += 1
        async with self._disturbed(world.ends_at - now(), self._new):
            await world.some_time(random, latest=0.3)
            await self._new.create("standby")
            if self._ending == "forced":
                await asyncio.gather(self._force(), *([self._ring.run()] if self._ring else []))
            elif self._ending == "planned in traffic":
                await world.some_time(random)
                world.ends_at, world.has_faults = now() + 0.2, True  # Requests are now refused.
                await self._new.promote("standby")
        if self._ending != "forced":
            world.after_traffic.append(self._switch_over)

    async def _switch_over(self):
        world = self._world
        if self._ending == "planned at rest":
            await self._compare(self._old, self._new, "standby")
            await self._promote(self._new, "standby")
        world.has_faults = True  # The counters of the nodes stay behind.
        self._new.serve(world)
        await self._follow_back()
        if self._fails_back_first:
            await self._fail_back(world)
        else:
            world.at_end.append(lambda: self._fail_back_drained(world))

    async def _force(self):
        world, random, new = self._world, self._random, self._new
        await world.some_time(random, latest=0.5)
        # The reported time has a margin that is longer than the traffic, so it would prove little.
        seen_until = await mirror_copies.catch_up(world.cluster, new.cluster, world.ends_at + 5.0)
        await world.some_time(random, latest=0.6)
        if random.random() < 0.85:
            await new.until("standby", _is_current)
        if random.random() < 0.7:
            new.link.cut()
            await asyncio.sleep(random.uniform(0.0, 0.3))
        report = await new.promote("standby", force=True)
        complete_until = now() - (new.cluster.clock.wall_ms() - report.complete_until_ms) / 1000
        ledger = world.ledger.restored(max(complete_until, seen_until), now())
        ledger.repeats_from = complete_until - _UNDONE_S
        successor = World(new.cluster, ledger, world.fork_random(), has_faults=True)
        new.serve(successor)
        world.at_end.append(lambda: self._audit_forced(successor, report))

    async def _audit_forced(self, successor, report):
        world = self._world
        if not report.complete_until_ms:  # It promises nothing, and may even lack topics.
            world.facts["mirror: forced during a copy"] += 1
            return
        await self._follow_back()
        if self._fails_back_first:
            await self._fail_back(successor)
        state = await successors.drain(world, successor, self._random)
        if not self._fails_back_first:
            await self._fail_back_drained(successor)
        successors.judge(world, successor, state, "a forced promotion")

    async def _follow_back(self):
        """The former source gives up what only it has."""
        old = self._old
        await old.create("back")
        while (await old.until("back", lambda s: s.problems or _is_current(s))).problems:
            request = pb.AlterMirrorRequest(name="back", replace_conflicts=True)
            await old.call(methods.ALTER_MIRROR, request)
            retry_at = now() + 3.0
            await old.until("back", lambda s, at=retry_at: not s.problems or now() > at)

    async def _fail_back(self, world):
        await self._compare(self._new, self._old, "back")
        await self._promote(self._old, "back")
        self._old.serve(world)
        self._world.facts["mirror: failbacks"] += 1
        self._world.acted_on("mirrors", *self._new.cluster.topic_names())

    async def _fail_back_drained(self, world):
        before, count = await audit.drain(world), len(world.ledger.all_handlings())
        await self._fail_back(world)
        after = await audit.drain(world)
        if returned := len(world.ledger.all_handlings()) - count:
            world.violations.append(("failback", f"{returned} settled records have returned"))
        if changed := before.waiting ^ after.waiting:
            world.violations.append(("failback", f"these wait at one site only: {changed}"))

    async def _promote(self, site, name):
        async with self._disturbed(0.7, self._old, self._new):
            await asyncio.sleep(self._random.uniform(0.0, 0.5))
            await site.promote(name)

    async def _compare(self, source, standby, name):
        world = self._world
        found = await mirror_copies.differences(source.cluster, standby.cluster, world.facts)
        assert not found, f"{name}: {found[:3]}; {(await standby.status(name)).problems}"
        await standby.until(name, lambda s: not (s.problems or s.is_copying or s.lag_records))

    @asynccontextmanager
    async def _disturbed(self, seconds, *sites):
        """Causes faults in these sites and between the two, if the run has any."""

        async def storm(faults):
            await faults.storm(seconds)
            await faults.calm()
            self._world.facts["mirror: faults in a site"] += 1

        async with TaskGroup("mirror faults") as tasks:
            for site in sites if self._has_faults else ():
                if site.cluster.workers == 1:  # The faults do not know machines.
                    tasks.start(storm(site.cluster.faults), name="storm")
            tasks.start(self._break_links(now() + seconds), name="links")
            yield
        for site in (self._old, self._new):
            site.link.heal()

    async def _break_links(self, until):
        random, links = self._world.fork_random(), (self._old.link, self._new.link)
        while now() < until:
            await asyncio.sleep(random.uniform(0.0, 1.5))
            for link in links:
                link.delay_s = random.choice([0.001, 0.005, 0.05])
            if random.random() < 0.5:
                self._world.facts["mirror: cuts between the sites"] += 1
                for link in links:
                    link.cut()
                await asyncio.sleep(2.0 * random.random() ** 2)
                for link in links:
                    link.heal()
