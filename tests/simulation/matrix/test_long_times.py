"""Checks that the TTLs and delays of other brokers' clients can exceed a year."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import encode_fields
from quorumq.v1.records_pb2 import Header
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import confirmed, confirming
from tests.simulation.api.adapters import api_of, stored, with_api
from tests.simulation.destinations.harness import with_destinations
from tests.simulation.routing.exchanges import RoutingCaller

YEAR_MS = 31_536_000_000


def lasting(years, headers=None):
    values = {
        BasicProperty.HEADERS: encode_fields(headers or {}),
        BasicProperty.EXPIRATION: b"%d" % (years * YEAR_MS),
    }
    return join_properties(values)


async def years_of(cluster):
    """Returns the delay and the TTL of each stored message."""
    records = (await stored(api_of(cluster), "q")).values()
    return [(one.delay_ms / YEAR_MS, one.ttl_ms / YEAR_MS) for one in records]


async def publish_both(channel, **flags):
    await channel.declare("q", **flags)
    kind = {"x-delayed-type": "fanout"}
    await channel.call(
        m.ExchangeDeclare(exchange="later", type="x-delayed-message", arguments=kind)
    )
    await channel.call(m.QueueBind(queue="q", exchange="later"))
    channel.publish("", b"", exchange="later", properties=lasting(3, {"x-delay": 2 * YEAR_MS}))
    assert await confirmed(channel, 1) == [True]
    channel.publish("q", b"", properties=lasting(10))
    assert await confirmed(channel, 2) == [True, True]


@pytest.mark.parametrize("exclusive", [False, True])
@with_amqp(nodes=1)
async def test_an_expiration_and_a_delay_keep_their_length(cluster, *, exclusive):
    channel = await confirming(cluster)
    await publish_both(channel, exclusive=exclusive)
    assert await channel.count("q") == 1
    if not exclusive:
        assert await years_of(cluster) == [(2, 5), (0, 10)]


@with_api(nodes=1)
async def test_a_native_record_keeps_the_delay_in_its_header(cluster):
    caller = RoutingCaller(cluster)
    await caller.queues("q")
    await caller.exchange("later", delayed=True)
    await caller.bind("later", "q")
    await caller.reached("later", headers=[Header(name="x-delay", value=b"%d" % (2 * YEAR_MS))])
    assert await years_of(cluster) == [(2, 0)]


@with_destinations
async def test_the_occurrences_of_a_jms_schedule_keep_their_ttl(cluster):
    now_ms = cluster.now_ms()
    times = {"timestamp_ms": now_ms, "expires_at_ms": now_ms + 3 * YEAR_MS}
    timing = {"AMQ_SCHEDULED_PERIOD": 1_000, "AMQ_SCHEDULED_REPEAT": 1}
    await cluster.jms().send("q", "tick", properties=timing, **times)
    await asyncio.sleep(5)
    assert await years_of(cluster) == [(0, 3), (0, 3)]
