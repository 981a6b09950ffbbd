"""Declares the APIs that deliver the records of share groups and manage their offsets."""

from __future__ import annotations

from node.protocols.kafka.messages.declaration import declare

ShareFetchRequest, ShareFetchResponse = declare(
    "ShareFetch",
    78,
    "1-2",
    request="""
        group_id string?
        member_id string?
        share_session_epoch int32
        max_wait_ms int32
        min_bytes int32
        max_bytes int32 =0x7fffffff
        max_records int32
        batch_size int32
        share_acquire_mode int8 v2+
        is_renew_ack bool v2+
        topics []FetchTopic
            topic_id uuid
            partitions []FetchPartition
                partition_index int32
                acknowledgement_batches []AcknowledgementBatch
                    first_offset int64
                    last_offset int64
                    acknowledge_types []int8
        forgotten_topics_data []ForgottenTopic
            topic_id uuid
            partitions []int32
    """,
    response="""
        throttle_time_ms int32
        error_code int16
        error_message string?
        acquisition_lock_timeout_ms int32
        responses []ShareFetchableTopicResponse
            topic_id uuid
            partitions []PartitionData
                partition_index int32
                error_code int16
                error_message string?
                acknowledge_error_code int16
                acknowledge_error_message string?
                current_leader LeaderIdAndEpoch
                    leader_id int32 =-1
                    leader_epoch int32 =-1
                records records
                acquired_records []AcquiredRecords
                    first_offset int64
                    last_offset int64
                    delivery_count int16
        node_endpoints []NodeEndpoint
            node_id int32
            host string
            port int32
            rack string?
    """,
)

ShareAcknowledgeRequest, ShareAcknowledgeResponse = declare(
    "ShareAcknowledge",
    79,
    "1-2",
    request="""
        group_id string?
        member_id string?
        share_session_epoch int32
        is_renew_ack bool v2+
        topics []AcknowledgeTopic
            topic_id uuid
            partitions []AcknowledgePartition
                partition_index int32
                acknowledgement_batches []AcknowledgementBatch
                    first_offset int64
                    last_offset int64
                    acknowledge_types []int8
    """,
    response="""
        throttle_time_ms int32
        error_code int16
        error_message string?
        acquisition_lock_timeout_ms int32 v2+
        responses []ShareAcknowledgeTopicResponse
            topic_id uuid
            partitions []PartitionData
                partition_index int32
                error_code int16
                error_message string?
                current_leader LeaderIdAndEpoch
                    leader_id int32 =-1
                    leader_epoch int32 =-1
        node_endpoints []NodeEndpoint
            node_id int32
            host string
            port int32
            rack string?
    """,
)

DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse = declare(
    "DescribeShareGroupOffsets",
    90,
    "0-1",
    request="""
        groups []Group
            group_id string
            topics []Topic?
                topic_name string
                partitions []int32
    """,
    response="""
        throttle_time_ms int32
        groups []Group
            group_id string
            topics []Topic
                topic_name string
                topic_id uuid
                partitions []Partition
                    partition_index int32
                    start_offset int64
                    leader_epoch int32
                    lag int64 =-1 v1+
                    error_code int16
                    error_message string?
            error_code int16
            error_message string?
    """,
)

AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse = declare(
    "AlterShareGroupOffsets",
    91,
    "0",
    request="""
        group_id string
        topics []Topic
            topic_name string
            partitions []Partition
                partition_index int32
                start_offset int64
    """,
    response="""
        throttle_time_ms int32
        error_code int16
        error_message string?
        responses []Topic
            topic_name string
            topic_id uuid
            partitions []Partition
                partition_index int32
                error_code int16
                error_message string?
    """,
)

DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse = declare(
    "DeleteShareGroupOffsets",
    92,
    "0",
    request="""
        group_id string
        topics []Topic
            topic_name string
    """,
    response="""
        throttle_time_ms int32
        error_code int16
        error_message string?
        responses []Topic
            topic_name string
            topic_id uuid
            error_code int16
            error_message string?
    """,
)
