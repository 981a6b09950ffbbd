"""Lets the disk of one machine hang, block or slow down, while the other features' clients work.

The ledger judges safety, and bystanders on the other nodes judge progress. This runs only with
`--focus sick_disks`. Ordinary seeds have the same faults among their others, but no bystanders.
"""

import asyncio

from tests.simulation.whole import disk_faults, sick_node
from tests.simulation.whole.ledger import now
from tests.simulation.whole.ordinary_day import ports

_FAULT_S = 7.0
WAIT_S_MAX = 5.0  # Every wait must end well before the fault does.
_RETURN_S_MAX = 15.0


def prepare_required(world, random):
    cluster = world.cluster
    ports.install(cluster, world.patch)
    world.has_faults = True
    fault = random.choice(disk_faults.FAULTS)
    scene = {}

    async def set_up():
        scene["sick"] = sick = random.choice(list(cluster.machines.values()))
        scene["bystanders"] = sick_node.Bystanders(world, random, sick)
        await scene["bystanders"].create_queues()

    world.before_traffic.append(set_up)
    world.disturb = lambda: _play(world, random, fault, **scene)


async def _play(world, random, fault, sick, bystanders):
    cluster = world.cluster
    async with bystanders.working():
        await asyncio.sleep(random.uniform(1.0, 2.0))
        world.context.append(f"{now():.3f} node {sick.first.node_id}: {fault.__name__}")
        world.facts[f"sick disk: {fault.__name__}"] += 1
        with fault(cluster, sick):
            await asyncio.sleep(_FAULT_S)
    world.violations += [("lost", text) for text in bystanders.losses()]
    for protocol, waits_s in bystanders.longest_waits_s.items():
        # These two connect to the leaders, and only their own timeouts end a wait for a frozen one.
        if fault is disk_faults.blocked_event_loop and protocol in ("kafka", "native"):
            continue
        for request, wait_s in waits_s.items():
            if wait_s > WAIT_S_MAX:
                world.violations.append(("delayed", f"{protocol}: {request} took {wait_s:.3f} s"))

    def has_returned():
        running = [one for one in sick.workers if one.is_up]
        return all(b.cluster.is_alive(one.node_id) for b in cluster.brokers() for one in running)

    await cluster.until(has_returned, "return of the sick node", within_s=_RETURN_S_MAX)
