"""Checks Kafka's configs of tiered storage, and its queries for the local and remote offsets."""

import asyncio
from types import SimpleNamespace

import pytest
from kafka.protocol import admin as wire
from kafka.protocol.consumer import ListOffsetsRequest

from node.protocols.kafka.admin.config_types import ENABLE, ConfigSource
from node.protocols.kafka.admin.topic_configs import COPY_DISABLE, DELETE_ON_DISABLE, new_configs
from node.protocols.kafka.errors import KafkaCode as Code
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.sources.kafka.topics import _translated
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.kafka.admin import DELETE, SET, alter, overrides
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import TOPIC, batch_of, produce
from tests.simulation.kafka.test_topic_admin import new, stored
from tests.simulation.policies.harness import delete_policy, set_policy

ON, BYTES, MS = {ENABLE: "true"}, "local.retention.bytes", "local.retention.ms"
EARLIEST, LOCAL, TIERED, PENDING = -2, -4, -5, -6


def limits_of(settings):
    return settings.local_retention_bytes, settings.local_retention_ms


async def offset_of(client, which, version=11):
    """Returns the name of an error in place of the offset."""
    kind = ListOffsetsRequest.ListOffsetsTopic
    wanted = [kind.ListOffsetsPartition(partition_index=0, timestamp=which)]
    request = ListOffsetsRequest(replica_id=-1, topics=[kind(name=TOPIC, partitions=wanted)])
    (found,) = (await client.call(request, version)).topics[0].partitions
    return Code(found.error_code).name if found.error_code else found.offset


async def offsets(client):
    return [await offset_of(client, which) for which in (EARLIEST, LOCAL, TIERED, PENDING)]


async def shown(client):
    resource = wire.DescribeConfigsRequest.DescribeConfigsResource(
        resource_type=2, resource_name=TOPIC, configuration_keys=[ENABLE, BYTES, MS]
    )
    (result,) = (await client.call(wire.DescribeConfigsRequest(resources=[resource]), 4)).results
    return {config.name: config.value for config in result.configs}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({BYTES: "5", MS: "9" * 12}, (0, 0)),
        (ON, (0, 0)),
        ({ENABLE: "TRUE", BYTES: "0", MS: "7"}, (1, 7)),
        ({**ON, BYTES: "-1", MS: "-1", "retention.ms": "-1"}, (0, 0)),
        ({**ON, MS: "604800000", COPY_DISABLE: "true"}, (0, 0)),
        ({**ON, MS: "7", "cleanup.policy": ""}, (0, 7)),
        ({**ON, MS: "-1"}, "cannot be -1 while retention.ms is 604800000"),
        ({**ON, BYTES: "11", "retention.bytes": "10"}, "cannot be 11"),
        ({**ON, MS: "7", COPY_DISABLE: "true"}, "must be -2 or equal"),
        ({**ON, "cleanup.policy": "compact,delete"}, "cannot be compacted"),
    ],
)
def test_the_configs_follow_the_rules_of_kafka(given, expected):
    if isinstance(expected, str):
        with pytest.raises(KafkaRefused, match=expected):
            new_configs(given, partitions=1)
    else:
        assert limits_of(new_configs(given, partitions=1).settings) == expected


def test_a_mirror_omits_tiering_that_it_cannot_copy():
    def translated(given):
        source = ConfigSource.TOPIC
        configs = [SimpleNamespace(name=n, value=v, config_source=source) for n, v in given.items()]
        configs, omissions = _translated(configs)
        return limits_of(configs.settings), configs.settings.compaction, len(omissions)

    assert translated({**ON, MS: "7"}) == ((0, 7), False, 0)
    assert translated({**ON, MS: "7", "cleanup.policy": "compact"}) == ((0, 0), True, 1)


@with_kafka(nodes=1)
async def test_nodes_without_a_store_refuse_tiering_but_answer_its_queries(cluster):
    client = cluster.connect()
    request = wire.CreateTopicsRequest(topics=[new(configs=ON.items())])
    (result,) = (await client.call(request, 7)).topics
    assert result.error_code == Code.INVALID_CONFIG
    assert "remote_store" in result.error_message
    await client.create_topic(TOPIC, 1, {MS: "5"})
    assert await alter(client, (ENABLE, SET, "true")) == Code.INVALID_CONFIG
    assert await offsets(client) == [0, 0, -1, -1]
    for which, version in (LOCAL, 7), (TIERED, 8), (PENDING, 10), (-7, 11):
        assert await offset_of(client, which, version) == "UNSUPPORTED_VERSION"


@with_kafka(nodes=1, remote_store=True)
async def test_the_configs_show_native_settings_and_policies(cluster):
    async def alter_natively(**config):
        request = pb.AlterTopicRequest(name=TOPIC, config=config)
        await api_of(cluster).admin.alter_topic(request, ANYONE)

    client = cluster.connect()
    await client.create_topic(TOPIC)
    await alter_natively(local_retention_bytes=500)
    assert await overrides(client) == {**ON, BYTES: "500"}
    assert await alter(client, (MS, SET, "60000")) == 0
    assert limits_of(settings_of(stored(cluster))) == (500, 60_000)
    assert await alter(client, kind=wire.AlterConfigsRequest) == Code.INVALID_CONFIG
    await alter_natively(local_retention_bytes=0, local_retention_ms=0)
    assert await overrides(client) == {}

    await set_policy(cluster, local_retention_ms=9_000)
    assert (written := await shown(client)) == {**ON, BYTES: "-2", MS: "9000"}
    assert await offsets(client) == [0, 0, -1, 0]
    assert await alter(client, *written.items(), kind=wire.AlterConfigsRequest) == 0
    await delete_policy(cluster)
    assert await shown(client) == {ENABLE: "false", BYTES: "-2", MS: "-2"}


@pytest.mark.longer
@with_kafka(nodes=1, remote_store=True)
async def test_remote_records_stay_when_copying_stops_and_go_when_tiering_is_disabled(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC, 1, {**ON, MS: "1000"})
    assert await produce(client, batch_of(b"a", b"b", b"c")) == 0
    assert await produce(client, batch_of(b"d")) == 3  # The last batch always stays local.
    async with asyncio.timeout(120):
        while await offset_of(client, TIERED) < 2:  # noqa: ASYNC110
            await asyncio.sleep(1)
    assert await alter(client, (COPY_DISABLE, SET, "true"), (MS, DELETE, None)) == 0
    assert await produce(client, batch_of(b"e")) == 4
    await asyncio.sleep(60)
    cluster.remote.is_down = True
    assert await offsets(client) == [0, 3, 2, 3]

    off = (ENABLE, SET, "false"), (DELETE_ON_DISABLE, SET, "true")
    assert await alter(client, off[0]) == Code.INVALID_CONFIG
    assert await alter(client, *off, validate_only=True) == 0
    assert await offsets(client) == [0, 3, 2, 3]
    assert await alter(client, *off) == 0
    assert await offsets(client) == [3, 3, -1, -1]
