"""Keeps the flushes, entries, frames and Python calls of a message's whole life within budgets."""

import pytest

from tests.simulation.message_cost.clients import PROTOCOLS
from tests.simulation.message_cost.shapes import SHAPES, with_fixed_delays
from tests.tiers import tiered

FLUSHES_MAX = 1.2
BUDGETS = [
    ("small", "amqp", 1_409),
    ("small", "native", 1_606),
    ("small", "mqtt", 1_800),
    ("small", "amqp10", 1_531),
    ("small", "openwire", 1_829),
    ("small", "stomp", 1_564),
    ("turns", "amqp", 1_294),
]
# The Raft entries and the calls for each of 50 simultaneous messages to 50 queues.
SIMULTANEOUS_BUDGETS = [
    ("amqp", 0.3, 746),
    ("amqp10", 0.3, 820),
    ("openwire", 0.3, 1_260),
    ("stomp", 0.06, 960),
    ("mqtt", 0.3, 670),
    ("native-shared", 0.3, 447),
    ("native", 2, 601),  # Each topic has its own log.
]
# The same for each message that a worker requeues or rejects.
RETRY_BUDGETS = [
    ("dead-letter", 2, 2_380),
    ("requeue", 1, 890),
    ("dead-letter-large", 0.13, 360),
    ("requeue-large", 0.07, 200),
]


@pytest.mark.parametrize(("shape", "protocol", "calls_max"), tiered(BUDGETS, longer=3))
@with_fixed_delays
async def test_a_message_stays_within_its_budgets(cluster, *, shape, protocol, calls_max):
    cost = await SHAPES[shape].measure(cluster, PROTOCOLS[protocol])
    # The lower bounds show that the work was counted, and ask for a budget to follow a gain.
    assert 0.9 < cost.flushes <= FLUSHES_MAX, str(cost)
    assert 0.8 * calls_max < cost.calls <= calls_max, str(cost)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("protocol", "entries_max", "calls_max"), SIMULTANEOUS_BUDGETS)
@with_fixed_delays
async def test_simultaneous_messages_share_entries_and_frames(
    cluster, *, protocol, entries_max, calls_max
):
    cost = await SHAPES["simultaneous"].measure(cluster, PROTOCOLS[protocol])
    assert 0 < cost.entries <= entries_max, str(cost)
    assert 0 < cost.forwarded <= 1, str(cost)
    assert 0.8 * calls_max < cost.calls <= calls_max, str(cost)


@pytest.mark.parametrize(("shape", "entries_max", "calls_max"), tiered(RETRY_BUDGETS, longer=1))
@with_fixed_delays
async def test_a_failed_message_stays_within_its_budgets(cluster, *, shape, entries_max, calls_max):
    cost = await SHAPES[shape].measure(cluster)
    assert 0 < cost.entries <= entries_max, str(cost)
    assert 0.8 * calls_max < cost.calls <= calls_max, str(cost)
