"""Makes the disks of all or most machines equally slow, while the other features' clients work.

The ledger judges safety. The disks stay slow until the bystanders of every protocol have published,
received, acknowledged and declared. In some runs, they must do so again after a machine has died.
This runs only with `--focus slow_disks`.
"""

import asyncio
import itertools
from contextlib import ExitStack

from tests.simulation.whole import disk_faults, sick_node
from tests.simulation.whole.features.ordinary_day import LINKS
from tests.simulation.whole.ledger import now
from tests.simulation.whole.ordinary_day import ports

_FLUSHES_S = (0.4, 0.7, 1.3, 2.0)
# One of each may have begun before, and a declaration takes many writes.
_SUCCESSES = {"publish": 2, "receive": 2, "acknowledge": 2, "declare": 1}
_TRAFFIC_FLUSHES = 10  # of the other features' clients
_PROGRESS_WITHIN_FLUSHES = 25
_PROGRESS_WITHIN_S = 15.0  # in addition, for the timeouts of the clients of a dead leader


def prepare_required(world, random):
    cluster = world.cluster
    ports.install(cluster, world.patch)
    world.has_faults = True
    scene = {"victim": None}

    async def set_up():
        if len(cluster.machines) > 1 and random.random() < 0.5:
            scene["victim"] = random.choice(list(cluster.machines.values()))
        scene["bystanders"] = sick_node.Bystanders(world, random, scene["victim"])
        await scene["bystanders"].create_queues()

    world.before_traffic.append(set_up)
    world.disturb = lambda: _play(world, random, **scene)


async def _play(world, random, victim, bystanders):
    machines = list(world.cluster.machines.values())
    slow = random.sample(machines, random.choice([len(machines), len(machines) // 2 + 1]))
    flush_s = random.choice(_FLUSHES_S)
    # Other features close connections, and the Redis bystander never reads what is then pending.
    async with bystanders.working(catch_up_s=0.0):
        await asyncio.sleep(random.uniform(0.5, 1.5))
        world.context.append(f"{now():.3f} flushes of {flush_s} s on {len(slow)} machines")
        with ExitStack() as faults:
            for machine in slow:
                faults.enter_context(disk_faults.slow_flushes(world.cluster, machine, flush_s))
            world.ends_at = now() + _TRAFFIC_FLUSHES * flush_s
            await _check_progress(world, bystanders, flush_s)
            if victim is not None:
                world.context.append(f"{now():.3f} node {victim.first.node_id} dies")
                await victim.crash()
                await _check_progress(world, bystanders, flush_s)
        if victim is not None:
            victim.start()


async def _check_progress(world, bystanders, flush_s):
    before = bystanders.successes.copy()

    def missing():
        new = bystanders.successes - before
        wanted = itertools.product(LINKS, _SUCCESSES)
        return [f"{one} {name}" for one, name in wanted if new[one, name] < _SUCCESSES[name]]

    deadline = now() + _PROGRESS_WITHIN_S + _PROGRESS_WITHIN_FLUSHES * flush_s
    while missing() and now() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    if missing():
        world.violations.append(("no progress", f"with flushes of {flush_s} s: {missing()}"))
    world.facts["slow disks: progress checked"] += 1
