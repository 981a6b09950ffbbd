"""Declares the membership APIs of consumer groups (KIP-848) and share groups (KIP-932)."""

from __future__ import annotations

from textwrap import dedent, indent

from node.protocols.kafka.messages.declaration import declare

_HEARTBEAT_RESPONSE = """
    throttle_time_ms int32
    error_code int16
    error_message string?
    member_id string?
    member_epoch int32
    heartbeat_interval_ms int32
    assignment Assignment?
        topic_partitions []TopicPartitions
            topic_id uuid
            partitions []int32
"""
_DESCRIBE_REQUEST = """
    group_ids []string
    include_authorized_operations bool
"""
_DESCRIBE_RESPONSE = """
    throttle_time_ms int32
    groups []DescribedGroup
        error_code int16
        error_message string?
        group_id string
        group_state string
        group_epoch int32
        assignment_epoch int32
        assignor_name string
        members []Member
            {member}
        authorized_operations bitfield
"""


def _describe_response(member: str) -> str:
    return _DESCRIBE_RESPONSE.format(member=indent(dedent(member), " " * 12).strip())


ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse = declare(
    "ConsumerGroupHeartbeat",
    68,
    "0-1",
    request="""
        group_id string
        member_id string
        member_epoch int32
        instance_id string?
        rack_id string?
        rebalance_timeout_ms int32 =-1
        subscribed_topic_names []string?
        subscribed_topic_regex string? v1+
        server_assignor string?
        topic_partitions []TopicPartitions?
            topic_id uuid
            partitions []int32
    """,
    response=_HEARTBEAT_RESPONSE,
)

ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse = declare(
    "ConsumerGroupDescribe",
    69,
    "0-1",
    request=_DESCRIBE_REQUEST,
    response=_describe_response("""
        member_id string
        instance_id string?
        rack_id string?
        member_epoch int32
        client_id string
        client_host string
        subscribed_topic_names []string
        subscribed_topic_regex string?
        assignment Assignment
            topic_partitions []TopicPartitions
                topic_id uuid
                topic_name string
                partitions []int32
        target_assignment Assignment
            topic_partitions []TopicPartitions
                topic_id uuid
                topic_name string
                partitions []int32
        member_type int8 =-1 v1+
    """),
)

ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse = declare(
    "ShareGroupHeartbeat",
    76,
    "1",
    request="""
        group_id string
        member_id string
        member_epoch int32
        rack_id string?
        subscribed_topic_names []string?
    """,
    response=_HEARTBEAT_RESPONSE,
)

ShareGroupDescribeRequest, ShareGroupDescribeResponse = declare(
    "ShareGroupDescribe",
    77,
    "1",
    request=_DESCRIBE_REQUEST,
    response=_describe_response("""
        member_id string
        rack_id string?
        member_epoch int32
        client_id string
        client_host string
        subscribed_topic_names []string
        assignment Assignment
            topic_partitions []TopicPartitions
                topic_id uuid
                topic_name string
                partitions []int32
    """),
)
