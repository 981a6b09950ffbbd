"""Runs schedules beside the traffic, and checks that each occurrence is stored exactly once."""

from collections import defaultdict

from quorumq.errors import QuorumqError
from tests.simulation.schedules.harness import finished, read

_TOPIC = "ticks"
_FINISHED_WITHIN_S = 180


async def operate(world, random):
    if random.random() < 0.5:
        return
    client, counts, cancelled = world.client, {}, set()
    is_created = False
    with world.tolerating(QuorumqError):
        await client.admin.create_topic(_TOPIC, partitions=random.choice([1, 2]))
        is_created = True
    if not is_created:
        return

    async def finish():
        await finished(world.client, within_s=_FINISHED_WITHIN_S)
        for name, numbers in (await _stored(world, counts)).items():
            count = len(numbers) if name in cancelled or not counts[name] else counts[name]
            if numbers != list(range(1, count + 1)):
                world.violations.append(("schedule", f"{name} stored {numbers} of {count}"))
            world.facts["scheduled occurrences"] += len(numbers)
            if numbers:
                world.acted_on("schedules", _TOPIC)

    world.before_drain.append(finish)
    for _ in world.rounds(random):
        name, repeat = world.name("schedule"), random.choice([0, 3, 25])
        counts[name] = 0  # The call may fail, and yet create the schedule.
        with world.tolerating(QuorumqError):
            await client.schedules.create_schedule(
                b"tick",
                topic=_TOPIC,
                schedule_id=name,
                key=random.choice([None, b"a", b"b"]),
                delay_ms=random.choice([0, 700]),
                period_ms=random.choice([0, 150, 400]),
                repeat=repeat,
                catch_up_ms=10 * 86_400_000,  # The clocks may jump by a day.
            )
            counts[name] = repeat + 1
        await world.pause(random)
        with world.tolerating(QuorumqError):
            if random.random() < 0.2:
                cancelled.add(name)
                await client.schedules.cancel_schedule(name)
            elif random.random() < 0.2:
                await client.admin.alter_topic(_TOPIC, partitions=3)


async def _stored(world, names):
    """Returns the sorted numbers of the occurrences, by schedule."""
    found = defaultdict(list, {name: [] for name in names})
    for record in await read(world.client, _TOPIC):
        found[record.header_map["schedule-id"]].append(record.header_map["schedule-occurrence"])
    return {name: sorted(numbers) for name, numbers in found.items()}
