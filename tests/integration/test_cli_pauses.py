"""Tests `pause`, `resume` and `throttle`, and the commands that show their effect."""

import pytest
import pytest_asyncio

from node.cli.framework import failures
from quorumq import connect
from tests.integration.command import quorumq

pytestmark = pytest.mark.longer


@pytest_asyncio.fixture(loop_scope="session")
async def client(single_node):
    async with await connect(single_node.servers) as connected:
        yield connected


async def controls(client, name):
    found = (await client.routing.get_queue(name)).controls
    return found.paused, found.rate_limit, found.rate_period_ms


async def test_a_queue_is_paused_and_resumed_at_a_rate(single_node, client, topic):
    await client.routing.declare_queue(topic)
    paused = await quorumq(single_node, "queue", "pause", topic, "--for", "30m")
    assert "paused until 20" in paused.out
    for shown in (
        ["lag", topic],
        ["queue", "list", "--prefix", topic],
        ["queue", "describe", topic],
    ):
        assert "paused until 20" in (await quorumq(single_node, *shown)).out
    await quorumq(single_node, "queue", "resume", topic, "--rate", "100/min")
    assert await controls(client, topic) == (False, 100, 60_000)
    (row,) = (await quorumq(single_node, "-o", "json", "lag", topic, "queue")).json
    assert row["controls"]["rate_limit"] == 100
    await quorumq(single_node, "subscription", "throttle", topic, "queue", "--rate", "unlimited")
    assert await controls(client, topic) == (False, 0, 0)


async def test_a_topic_in_place_of_a_queue_leads_to_the_right_command(single_node, client, topic):
    await client.admin.create_topic(topic)
    refused = await quorumq(single_node, "queue", "pause", topic)
    assert refused.code == failures.NOT_FOUND
    assert "`quorumq subscription pause`" in refused.err


async def test_a_pattern_asks_before_a_loss_and_skips_streams(single_node, client, topic):
    await client.routing.declare_queue(f"{topic}-a")
    await client.routing.declare_queue(f"{topic}-b", message_ttl_ms=60_000)
    await client.routing.declare_queue(f"{topic}-c", stream=True, durable=True)
    await client.routing.declare_queue(f"other-{topic}")
    pause = "queue", "pause", "--pattern", f"^{topic}-"
    refused = await quorumq(single_node, *pause)
    assert refused.code == failures.USAGE
    assert "the TTL deletes messages after 1m" in refused.err
    assert await controls(client, f"{topic}-a") == (False, 0, 0)
    assert f"{topic}-c" in (await quorumq(single_node, *pause, "--yes")).err
    names = f"{topic}-a", f"{topic}-b", f"other-{topic}"
    assert [(await controls(client, name))[0] for name in names] == [True, True, False]


async def test_a_pattern_pauses_stream_subscriptions_but_limits_only_queues(
    single_node, client, topic
):
    await client.admin.create_topic(topic)
    for kind in "queue", "stream":
        await client.admin.create_subscription(topic, f"a-{kind}", kind=kind)

    async def controls_after(*command):
        ended = await quorumq(single_node, "subscription", *command, topic, "--pattern", "^a-")
        assert ended.code == failures.OK, ended
        listed = await client.admin.list_subscriptions(topic)
        return [(one.controls.paused, one.controls.rate_limit) for one in listed]

    assert await controls_after("pause") == [(True, 0), (True, 0)]
    assert await controls_after("resume", "--rate", "5/s") == [(False, 5), (False, 0)]
    assert await controls_after("throttle", "--rate", "7/s") == [(False, 7), (False, 0)]


async def test_resume_names_the_policy_that_still_pauses(single_node, client, topic):
    await client.routing.declare_queue(topic)
    options = "--pattern", f"^{topic}$", "--paused", "--rate", "5/10s"
    await quorumq(single_node, "policy", "set", topic, *options)
    refused = await quorumq(single_node, "queue", "resume", topic)
    assert refused.code == failures.REFUSED
    assert f"is still paused by policy '{topic}'" in refused.err
    assert await controls(client, topic) == (True, 5, 10_000)
    await quorumq(single_node, "policy", "delete", topic)
    assert await controls(client, topic) == (False, 0, 0)


@pytest.mark.parametrize("rate", ["20", "0/s", "1/5ms", "1/x", "2000000/s"])
async def test_an_invalid_rate_is_a_usage_error(single_node, rate):
    ended = await quorumq(single_node, "queue", "throttle", "jobs", "--rate", rate)
    assert ended.code == failures.USAGE
