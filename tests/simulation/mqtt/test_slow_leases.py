"""MQTT clients connect although storing a node's lease takes longer than the lease lasts."""

import asyncio

import pytest

from tests.simulation.mqtt.harness import with_mqtt


@pytest.mark.longer
@with_mqtt
async def test_a_lease_begins_although_its_write_outlasts_it(cluster):
    first = await cluster.connect("device")
    first.drop()
    await asyncio.sleep(45)  # The idle lease ends.
    engine = cluster.nodes[1].engine
    engine.slower_s = 3.3
    engine.write(engine.new_batch())
    cluster.nodes[1].broker.cluster.request_flush()
    await asyncio.sleep(3.4)  # The next flush, which measures the disk, has begun.
    second = await cluster.connect("device")
    assert second.connack.reason == 0
