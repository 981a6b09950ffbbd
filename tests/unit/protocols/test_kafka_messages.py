"""Checks that declared messages work like those of kafka-python."""

from uuid import UUID

from node.protocols.kafka.long_messages import count_elements
from node.protocols.kafka.messages.groups import ShareGroupHeartbeatResponse as Heartbeat
from node.protocols.kafka.messages.shares import ShareAcknowledgeResponse


def test_omitted_fields_and_structures_have_defaults():
    topic = ShareAcknowledgeResponse.ShareAcknowledgeTopicResponse
    partitions = [topic.PartitionData(partition_index=7)]
    response = ShareAcknowledgeResponse(responses=[topic(partitions=partitions)])
    rest = f"02 {'00' * 16} 02 00000007 0000 00 ffffffff ffffffff 00 00 00 01 00"
    assert response.encode(version=1) == bytes.fromhex(f"00000000 0000 00 {rest}")
    assert response.encode(version=2) == bytes.fromhex(f"00000000 0000 00 00000000 {rest}")


def test_the_elements_within_an_optional_structure_count():
    owned = Heartbeat.Assignment.TopicPartitions(topic_id=UUID(int=1), partitions=[1, 2, 3])
    response = Heartbeat(assignment=Heartbeat.Assignment(topic_partitions=[owned]))
    decoded = Heartbeat.decode(response.encode(version=1), version=1)
    assert decoded.assignment.topic_partitions == [owned]
    assert (count_elements(decoded), count_elements(Heartbeat())) == (4, 0)
