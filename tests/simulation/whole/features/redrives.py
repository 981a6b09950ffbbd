"""Redrives dead letters during the traffic, and checks that a last redrive moves all that fit."""

import asyncio
from functools import partial

from node.base.records.deaths import deaths_of
from node.delivery.dead_letters.letters import letter_of
from quorumq.errors import QuorumqError
from quorumq.v1.admin_pb2 import OPERATION_STATE_SUCCEEDED
from tests.simulation.whole.audit import unsettled
from tests.simulation.whole.delivery_rules import has_one_copy
from tests.simulation.whole.layout import SUBSCRIPTION, RoutePlan
from tests.simulation.whole.ledger import Period, now


async def operate(world, random):
    dead = [queue for queue in world.layout.queues if queue.role == "dead"]
    if not dead:
        return
    queue = random.choice(dead)
    has_key_order = any(source.is_ordered for source in world.layout.sources_of(queue))
    world.before_drain.append(partial(_await_running, world))
    if random.random() < (0.6 if has_key_order else 0.2):
        world.before_drain.append(partial(redrive_all, world, random, queue))
    if random.random() < 0.4:
        await world.some_time(random)
        # A redrive waits while its topic is read-only, and the standby does not continue it.
        limit_s = 2.0 if world.becomes_read_only else None
        with world.tolerating(QuorumqError, TimeoutError):
            async with asyncio.timeout(limit_s):
                await _redrive(world, random, queue, records_per_s_max=random.choice([0, 10]))


async def _redrive(world, random, queue, **options):
    period = Period(queue, now())
    world.ledger.redrives.append(period)
    unsettled_in = random.choice(["", SUBSCRIPTION])
    operation = await world.client.admin.redrive(queue.name, unsettled_in=unsettled_in, **options)
    async for latest in world.client.admin.watch_operation(operation.operation_id):
        operation = latest
    period.ended_at = now()
    world.facts["redrives"] += 1
    world.facts["redriven records"] += operation.steps_done
    if operation.steps_done:
        world.acted_on("redrives", queue.name)
    return operation


async def _await_running(world):
    for operation in await world.client.admin.list_operations(running_only=True):
        if operation.topic:
            async for _ in world.client.admin.watch_operation(operation.operation_id):
                pass


async def redrive_all(world, random, queue):
    if any(source.overflow != "drop-head" for source in world.layout.sources_of(queue)):
        return  # A full queue may refuse its dead letters.
    letters = await unsettled(world, queue)
    before = {(one.partition, one.offset) for one in letters}
    limited = [source for source in world.layout.sources_of(queue) if source.length_max]
    departed = {source: await _departed(world, source) for source in limited}
    operation = await _redrive(world, random, queue)
    remaining = await unsettled(world, queue)
    left = [one for one in remaining if (one.partition, one.offset) in before]
    if "has reached a limit" in operation.error.message:
        full = {one.name for one in limited if await _was_full(world, one, departed[one])}
        is_complete = full and all(_source_of(one.record) in full for one in left)
        world.facts["redrive stopped at a limit"] += 1
    else:
        is_complete = not left and operation.state == OPERATION_STATE_SUCCEEDED
    if not is_complete:
        text = f"{len(left)} of {len(before)} remain in {queue.name}: {operation.progress}"
        world.violations.append(("incomplete redrive", f"{text} {operation.error.message}"))
    for source in world.layout.sources_of(queue):
        if source.is_ordered and source.partitions > 1 and world.ledger.origin is None:
            await _check_partitions(world, source, {one.record.value for one in letters})


def _source_of(record):
    """Returns the name of the queue that has last given up a dead letter."""
    if (letter := letter_of(record)) is not None:
        return letter.topic.removeprefix("default/")
    return deaths_of(record).deaths[0].queue


async def _stored(world, queue):
    """Returns how many records the queue has ever stored."""
    described = await world.client.admin.describe_topic(queue.name)
    return sum(one.latest_offset for one in described.partitions)


async def _departed(world, queue):
    """Returns at most the number of records that have left the queue so far."""
    return await _stored(world, queue) - len(await unsettled(world, queue))


async def _was_full(world, queue, departed):
    """Returns whether the queue can have reached its limit since `departed` records had left."""
    held = await _stored(world, queue) - departed
    # The room within a limit in bytes is estimated from stored sizes, which exceed these limits.
    return held >= (1 if queue.limits_bytes else queue.length_max)


async def _check_partitions(world, source, values):
    """A redriven record must be in the partition to which its key is sent now."""
    owners = {}
    for one in await unsettled(world, source):
        message = world.ledger.messages[one.record.value]
        # Kafka and Redis clients choose partitions themselves.
        if message.value not in values or message.producer in ("Kafka", "Redis"):
            continue
        if not has_one_copy(world.ledger, message, source):
            continue
        if message.key not in owners:
            probe = world.new_message(RoutePlan([source], source.name), "probe", message.key, [])
            stored = await world.client.send(source.name, probe.value, key=probe.key)
            probe.confirm()
            owners[message.key] = stored.partition
        world.facts["partition of a redriven record checked"] += 1
        if one.partition != owners[message.key]:
            text = f"{message} is in partition {one.partition} of {source.name}"
            world.violations.append(("redriven to another key's partition", text))
