"""A redrive that was running when the nodes stopped moves the rest of its selection, once.

It must be the last check of its package to begin, so its name comes last.
"""

from tests.compatibility.dead_letters import JOBS
from tests.integration.backups import pull
from tests.integration.watching import until_none

TOPIC, LETTERS = "redriven", "redriven.letters"
SELECTED = range(0, len(JOBS), 2)


async def check(cluster, client):
    admin = client.admin
    for name in TOPIC, LETTERS:
        await admin.create_topic(name, partitions=1)
    await admin.create_subscription(TOPIC, "q", kind="queue", dead_letter_topic=LETTERS)
    for job in JOBS:
        await client.send(TOPIC, job)
    pulled = await pull(client, TOPIC, "q", len(JOBS), lease_ms=60_000)
    await client.settle([one.receipt for one in pulled], "dead_letter")

    async def letters():
        return [one.value async for one in client.reader(LETTERS, follow=False)]

    async def lacks_letters():
        return len(await letters()) < len(JOBS)

    await until_none(lacks_letters)
    expected = (await letters())[::2]
    records = [(0, offset) for offset in SELECTED]
    operation = await admin.redrive(LETTERS, records=records, records_per_s_max=1)
    async for state in admin.watch_operation(operation.operation_id):
        if state.steps_done:
            break
    assert state.steps_done < len(SELECTED) / 2
    yield

    states = [state async for state in admin.watch_operation(operation.operation_id)]
    assert states[-1].steps_done == len(SELECTED)
    pulled = await pull(client, TOPIC, "q", len(SELECTED), lease_ms=60_000)
    assert [one.record.value for one in pulled] == expected
    assert await client.pull(TOPIC, "q", 1, wait_ms=200) == []
