"""Compares what operators are shown with the content of the queues, once the clients have ended."""

import asyncio
from functools import partial

from quorumq.v1.admin_pb2 import RECORD_STATE_WAITING
from tests.simulation.whole.audit import unsettled


async def operate(world, _random):
    for queue in world.layout.queues:
        if queue.role == "dead":
            world.before_drain.append(partial(_eventually, world, _summary_differs, queue))
        elif queue.length_max and queue.overflow == "drop-head":
            world.before_drain.append(partial(_eventually, world, _is_too_long, queue))


async def _eventually(world, find_problem, queue):
    """Records still expire and return from lost consumers, so one look may be too early."""
    world.facts["reports compared"] += 1
    world.acted_on("reports", queue.name)
    for _ in range(20):
        if not (problem := await find_problem(world, queue)):
            return
        await asyncio.sleep(0.5)
    world.violations.append(problem)


async def _summary_differs(world, queue):
    summary = await world.client.admin.summarize_dead_letters(queue.name)
    listed, count = sum(g.record_count for g in summary.groups), len(await unsettled(world, queue))
    if listed != count:
        return "dead-letter summary", f"{queue.name} holds {count}, and the summary lists {listed}"
    return None


async def _is_too_long(world, queue):
    ready = sum(one.state == RECORD_STATE_WAITING for one in await unsettled(world, queue))
    if ready > queue.length_max * queue.partitions:
        return "above the length limit", f"{queue.name} has {ready} ready records"
    return None
