"""Tests that a new group gets its first leader promptly, whichever node is restarting."""

import asyncio

import pytest

from tests.simulation.harness import simulated

pytestmark = pytest.mark.longer

PROMPT_S = 0.3


async def expect_prompt_leaders(cluster):
    """Creates a topic in which each node is the preferred leader of one partition."""
    await cluster.create_topic("default/t", partitions=3)
    group_ids = cluster.brokers()[0].catalog.topic_by_name("default/t").group_ids

    def are_led_by_others():
        return all(any(one.router.led_here(n) for one in cluster.brokers()[:2]) for n in group_ids)

    await cluster.until(are_led_by_others, "leaders", within_s=PROMPT_S)


@simulated
async def test_a_node_that_has_stopped_is_not_awaited(cluster):
    await cluster.nodes[3].stop()
    await expect_prompt_leaders(cluster)


@pytest.mark.parametrize("delay_ms", range(0, 8, 2))
@simulated
async def test_a_node_that_begins_to_stop_is_not_awaited(cluster, *, delay_ms):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(expect_prompt_leaders(cluster))
        await asyncio.sleep(delay_ms / 1000)
        await cluster.nodes[3].stop()
