"""Sends delayed messages to a topic over STOMP, and checks that each is stored there once."""

import asyncio
from collections import Counter

from quorumq.errors import QuorumqError
from tests.simulation.schedules.harness import read
from tests.simulation.stomp.client import StompFailure
from tests.simulation.whole.features.stomp import connected
from tests.simulation.whole.ledger import NEVER, now

_TOPIC = "reminders"
_DELAYS_MS = (200, 1_000, 2_500)
_DUE_WITHIN_S = 120


async def operate(world, random):
    await world.upgraded.wait()
    if random.random() < 0.5:
        return
    confirmed_at, due_at = {}, {}  # The first has the messages that may be stored.
    with world.tolerating(QuorumqError):
        await world.client.admin.create_topic(_TOPIC, partitions=random.choice([1, 2]))
        world.before_drain.append(lambda: _check(world, confirmed_at, NEVER, ()))
        world.after_restore.append(lambda one: _check_restored(one, confirmed_at, due_at))
        for _ in world.rounds(random):
            with world.tolerating(StompFailure):
                async with connected(world, random) as client:
                    await _send(world, random, client, confirmed_at, due_at)
            if random.random() < 0.15:
                await world.client.admin.alter_topic(_TOPIC, partitions=3)
            await world.pause(random)


async def _send(world, random, client, confirmed_at, due_at):
    values = [world.name("reminder").encode() for _ in range(random.choice([1, 4]))]
    ending = random.choice([None, None, "COMMIT", "ABORT"])
    if ending != "ABORT":
        confirmed_at.update(dict.fromkeys(values, NEVER))
    if ending:
        client.send("BEGIN", transaction="t")
    for value in values:
        delay_ms = random.choice(_DELAYS_MS)
        due_at[value] = now() + delay_ms / 1000
        await client.publish(
            f"/topic/{_TOPIC}",
            value,
            AMQ_SCHEDULED_DELAY=delay_ms,
            JMSXGroupID=random.choice([None, "a", "b"]),
            transaction=ending and "t",
        )
    if ending:
        await client.call(ending, transaction="t")
    if ending != "ABORT":
        confirmed_at.update(dict.fromkeys(values, now()))


async def _check_restored(world, confirmed_at, due_at):
    """Like a dead letter, a message that moves during a backup may be in both of its places."""
    moved = {value for value, at in due_at.items() if at < world.ledger.known_until}
    await _check(world, confirmed_at, world.ledger.complete_until, moved)


async def _check(world, confirmed_at, complete_until, may_repeat):
    if not (owed := {value for value, at in confirmed_at.items() if at < complete_until}):
        return
    give_up_at = now() + _DUE_WITHIN_S
    while True:
        await asyncio.sleep(max(_DELAYS_MS) / 1000)
        counts = Counter(record.value for record in await read(world.client, _TOPIC))
        if owed <= counts.keys() or now() > give_up_at:
            break
    world.facts["delayed message of a topic"] += counts.total()
    if counts:
        world.acted_on("delayed_topics", _TOPIC)
    for value in sorted(owed | counts.keys()):
        if value not in confirmed_at or not 1 <= counts[value] <= 1 + (value in may_repeat):
            world.violations.append(("delayed topic", f"{value} is stored {counts[value]} times"))
