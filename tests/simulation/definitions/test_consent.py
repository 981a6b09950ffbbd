"""The broker holds the calls of a confirmed file to what its preview has shown."""

import asyncio

import pytest

from node.definitions.plan.planner import Accepted
from node.definitions.source import DefinitionsSource
from tests.simulation.definitions.harness import as_root
from tests.simulation.previews.site import import_source

pytestmark = pytest.mark.longer

LOSING_FILES = (
    "queues: []",
    "queues: [{name: jobs, length_max: 2}]",
    "policies: [{name: short, pattern: jobs, settings: {length_max: 2}}]",
)


async def fill(client, count):
    await client.routing.declare_queue("jobs")
    for _ in range(count):
        await client.routing.publish("", b"job", routing_key="jobs")


async def ready(client, name="jobs"):
    await asyncio.sleep(5)
    return sum(one.ready_messages for one in await client.routing.list_queues(names=[name]))


async def previewed(client, text):
    source = DefinitionsSource.parse(f"namespaces: [default]\n{text}".encode(), "file", prunes=True)
    trial = await source.compare(client)
    assert trial.problems == []
    assert trial.planner.losses
    return source, trial


@as_root
async def test_a_file_is_refused_once_it_would_remove_more(root):
    client = root.client
    for text in LOSING_FILES:
        await fill(client, 5)
        source, trial = await previewed(client, text)
        await fill(client, 1)
        (problem,) = (await source.apply(client, trial)).problems
        assert "out of date" in problem
        assert (await client.routing.get_queue("jobs")).ready_messages == 6
        assert (await source.apply(client, trial, accepted=Accepted.ANY_NUMBER)).problems == []
        assert await ready(client) <= 2
        await client.routing.delete_queue("jobs")


@as_root
async def test_a_queue_that_has_replaced_the_shown_one_is_not_pruned(root):
    client = root.client
    await fill(client, 5)
    source, trial = await previewed(client, "queues: []")
    await client.routing.delete_queue("jobs")
    await fill(client, 2)
    (problem,) = (await source.apply(client, trial, accepted=Accepted.ANY_NUMBER)).problems
    assert "out of date" in problem
    assert (await client.routing.get_queue("jobs")).ready_messages == 2


@as_root
async def test_the_consent_covers_a_loss_in_a_queue_that_the_file_creates(root):
    await fill(root.client, 9)
    source, trial = await previewed(
        root.client,
        """
queues:
  - {name: jobs, length_max: 2, dead_letter_exchange: "", dead_letter_routing_key: dead}
  - {name: dead, length_max: 3}
""",
    )
    assert sum(loss.impact.deleted_messages for _, loss in trial.planner.losses) == 4
    assert (await source.apply(root.client, trial)).problems == []
    await asyncio.sleep(10)
    assert (await root.client.routing.get_queue("dead")).ready_messages == 3


@as_root
async def test_an_import_is_refused_once_it_would_remove_more(root):
    client = root.client
    file = {"policies": [{"name": "p", "pattern": "jobs", "definition": {"max-length": 2}}]}

    source = import_source(file)
    await fill(client, 5)
    confirmed = await source.compare(client)
    await fill(client, 1)
    assert "out of date" in str((await source.apply(client, confirmed)).problems)
    assert (await client.routing.get_queue("jobs")).ready_messages == 6
    await source.apply(client, await source.compare(client))
    await asyncio.sleep(5)
    assert (await client.routing.get_queue("jobs")).ready_messages == 2
