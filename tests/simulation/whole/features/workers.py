"""Gives the nodes several workers, kills workers and whole machines, and changes their number."""

import asyncio


def prepare(world, random):
    cluster = world.cluster
    if world.disturb is not None or world.skips("workers", random, 0.75):
        return
    cluster.workers = 2
    if not world.has_faults:
        return

    async def kill_a_worker(machine):
        worker = random.choice(machine.workers)
        if worker.is_up:
            await worker.crash()
            await asyncio.sleep(random.uniform(0.0, 0.5))
            machine.start()

    async def kill_a_machine(machine):
        await machine.crash()
        await asyncio.sleep(random.uniform(0.0, 1.0))
        machine.start()

    async def change_the_workers(machine):
        await (machine.crash() if random.random() < 0.3 else machine.stop())
        machine.start(random.choice([count for count in (1, 2, 3) if count != machine.count]))

    async def disturb():
        while world.is_running:
            fault = random.choice([kill_a_worker, kill_a_machine, *[change_the_workers] * 2])
            await fault(random.choice(list(cluster.machines.values())))
            world.facts[f"workers: {fault.__name__}"] += 1
            await asyncio.sleep(random.uniform(0.2, 1.2))
        await cluster.until(cluster.are_workers_settled, "the configured workers")

    world.disturb = disturb
