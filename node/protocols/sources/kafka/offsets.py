"""Asks the leaders of a Kafka source where their partitions begin or end."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from kafka.protocol.consumer import ListOffsetsRequest

from node.api.mirrors.sources import SourceError
from node.base.work.steps import slices
from node.protocols.sources.kafka.connection import Brokers, code_name
from node.protocols.sources.kafka.topics import SourceTopic

Place = tuple[SourceTopic, int]

_PARTITIONS_PER_REQUEST = 500
_Topic = ListOffsetsRequest.ListOffsetsTopic


async def list_offsets(brokers: Brokers, places: Iterable[Place], which: int) -> dict[Place, int]:
    """Returns the EARLIEST or LATEST offsets, with open transactions. Raises SourceError."""
    by_leader, found = defaultdict[int, list[Place]](list), {}
    for topic, index in places:
        by_leader[topic.leaders[index][0]].append((topic, index))
    for node_id, led in by_leader.items():
        for part in slices(led, _PARTITIONS_PER_REQUEST):
            asked = {(topic.name, index): (topic, index) for topic, index in part}
            partitions = defaultdict(list)
            for name, index in asked:
                one = _Topic.ListOffsetsPartition(partition_index=index, timestamp=which)
                partitions[name].append(one)
            topics = [_Topic(name=name, partitions=some) for name, some in partitions.items()]
            request = ListOffsetsRequest(replica_id=-1, isolation_level=0, topics=topics)
            for listed in (await brokers.node(node_id).ask(request)).topics:
                for one in listed.partitions:
                    if one.error_code:
                        why = code_name(one.error_code)
                        raise SourceError(f"the offsets of {listed.name} cannot be read: {why}")
                    found[asked[listed.name, one.partition_index]] = one.offset
    return found
