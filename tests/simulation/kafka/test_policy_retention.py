"""Checks how the configs of a topic show the retention that a policy sets."""

from kafka.protocol import admin as wire

from tests.simulation.kafka.admin import alter, overrides
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import TOPIC
from tests.simulation.policies.harness import delete_policy, set_policy


@with_kafka(nodes=1)
async def test_writing_back_the_retention_of_a_policy_keeps_that_of_the_topic(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC, 1, {"retention.ms": "5000000"})
    await set_policy(cluster, retention_ms=9_000_000, retention_bytes=0)
    resource = wire.DescribeConfigsRequest.DescribeConfigsResource(
        resource_type=2,
        resource_name=TOPIC,
        configuration_keys=["retention.ms", "retention.bytes"],
    )
    request = wire.DescribeConfigsRequest(resources=[resource])
    (result,) = (await client.call(request, 4)).results
    shown = [(config.name, config.value) for config in result.configs]
    assert shown == [("retention.bytes", "-1"), ("retention.ms", "9000000")]

    added = ("segment.ms", "1000")
    for written in ([added], [added, *shown]):
        assert await alter(client, *written, kind=wire.AlterConfigsRequest) == 0
    await delete_policy(cluster)
    assert await overrides(client) == {"retention.ms": "5000000", "segment.ms": "1000"}
