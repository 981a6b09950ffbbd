"""Builds the requests that change configs and placement, and summarizes their responses."""

from kafka.protocol import admin as wire

from tests.simulation.kafka.records import TOPIC

SET, DELETE, APPEND, SUBTRACT = range(4)
Moved = wire.AlterPartitionReassignmentsRequest.ReassignableTopic


async def overrides(client, name=TOPIC):
    """Returns the configs whose source is the topic."""
    resource = wire.DescribeConfigsRequest.DescribeConfigsResource(
        resource_type=2, resource_name=name, configuration_keys=None
    )
    (result,) = (await client.call(wire.DescribeConfigsRequest(resources=[resource]), 4)).results
    return {config.name: config.value for config in result.configs if config.config_source == 1}


async def alter(client, *changes, kind=wire.IncrementalAlterConfigsRequest, name=TOPIC, **fields):
    configs = [kind.AlterConfigsResource.AlterableConfig(*change) for change in changes]
    resource = kind.AlterConfigsResource(resource_type=2, resource_name=name, configs=configs)
    return (await client.call(kind(resources=[resource], **fields), 1)).responses[0].error_code


async def reassign(client, targets, name=TOPIC, **fields):
    """Returns the error code of each partition, or that of the request."""
    partitions = [Moved.ReassignablePartition(*one) for one in targets.items()]
    request = wire.AlterPartitionReassignmentsRequest(topics=[Moved(name, partitions)], **fields)
    response = await client.call(request, 1)
    return response.error_code or [one.error_code for one in response.responses[0].partitions]


async def elect(client, *partitions, kind=0, name=TOPIC):
    asked = [wire.ElectLeadersRequest.TopicPartitions(name, partitions)] if partitions else None
    request = wire.ElectLeadersRequest(election_type=kind, topic_partitions=asked)
    response = await client.call(request, 2)
    results = [p for topic in response.replica_election_results for p in topic.partition_result]
    return response.error_code or {one.partition_id: one.error_code for one in results}
