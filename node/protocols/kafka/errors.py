"""Lists Kafka's error codes, and translates the broker's refusals into them."""

from __future__ import annotations

from enum import IntEnum

from node.base.rpc.errors import RequestRefused


class KafkaCode(IntEnum):
    """Names the error codes of the Kafka protocol that a node sends."""

    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    REPLICA_NOT_AVAILABLE = 9
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    INVALID_REQUEST = 42
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    LOG_DIR_NOT_FOUND = 57
    SASL_AUTHENTICATION_FAILED = 58
    UNKNOWN_PRODUCER_ID = 59
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    UNSUPPORTED_COMPRESSION_TYPE = 76
    OFFSET_NOT_AVAILABLE = 78
    MEMBER_ID_REQUIRED = 79
    PREFERRED_LEADER_NOT_AVAILABLE = 80
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    ELIGIBLE_LEADERS_NOT_AVAILABLE = 83
    ELECTION_NOT_NEEDED = 84
    NO_REASSIGNMENT_IN_PROGRESS = 85
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    RESOURCE_NOT_FOUND = 91
    DUPLICATE_RESOURCE = 92
    UNACCEPTABLE_CREDENTIAL = 93
    UNKNOWN_TOPIC_ID = 100
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    MISMATCHED_ENDPOINT_TYPE = 114
    INVALID_RECORD_STATE = 121
    SHARE_SESSION_NOT_FOUND = 122
    INVALID_SHARE_SESSION_EPOCH = 123
    INVALID_REGULAR_EXPRESSION = 128
    SHARE_SESSION_LIMIT_REACHED = 133


class KafkaRefused(Exception):
    """One item of a request fails with a Kafka error that no refusal of the broker stands for."""

    def __init__(self, code: KafkaCode, message: str) -> None:
        super().__init__(message)
        self.code = code


def invalid_request(message: str) -> KafkaRefused:
    return KafkaRefused(KafkaCode.INVALID_REQUEST, message)


_REASONS: dict[KafkaCode, tuple[str, ...]] = {
    KafkaCode.NOT_LEADER_OR_FOLLOWER: (
        "NO_LEADER",
        "NOT_LEADER",
        "NODE_DRAINING",
        "STALE_PARTITIONS",
    ),
    # Clients retry this code, and do not assume that nothing was stored.
    KafkaCode.REQUEST_TIMED_OUT: ("OUTCOME_UNKNOWN", "THROTTLED", "WINDOW_EXCEEDED", "DEDUP_FULL"),
    KafkaCode.KAFKA_STORAGE_ERROR: ("DISK_FULL", "CORRUPT", "REMOTE_UNAVAILABLE"),
    KafkaCode.POLICY_VIOLATION: ("QUOTA", "READ_ONLY"),
    KafkaCode.OUT_OF_ORDER_SEQUENCE_NUMBER: ("SEQUENCE_GAP",),
    KafkaCode.INVALID_PRODUCER_EPOCH: ("PRODUCER_FENCED", "TRANSACTION_NOT_OPEN"),
    KafkaCode.UNKNOWN_PRODUCER_ID: ("PRODUCER_EXPIRED",),
    KafkaCode.ILLEGAL_GENERATION: ("STALE_GENERATION",),
    KafkaCode.UNKNOWN_TOPIC_OR_PARTITION: (
        "TOPIC_NOT_FOUND",
        "PARTITION_NOT_FOUND",
        "TOPIC_REPLACED",
    ),
    KafkaCode.GROUP_ID_NOT_FOUND: ("SUBSCRIPTION_NOT_FOUND",),
    KafkaCode.INVALID_REPLICATION_FACTOR: ("NOT_ENOUGH_NODES",),
    KafkaCode.TOPIC_ALREADY_EXISTS: ("ALREADY_EXISTS",),
    KafkaCode.OFFSET_OUT_OF_RANGE: ("OFFSET_OUT_OF_RANGE",),
    KafkaCode.MESSAGE_TOO_LARGE: ("RECORD_TOO_LARGE", "BATCH_TOO_LARGE"),
    KafkaCode.INVALID_RECORD: ("MALFORMED_BATCH", "EMPTY_BATCH"),
    KafkaCode.INVALID_TOPIC_EXCEPTION: ("BAD_NAME",),
    KafkaCode.INVALID_CONFIG: ("BAD_CONFIG",),
    KafkaCode.INVALID_REQUEST: ("BAD_REQUEST", "OPERATION_CONFLICT"),
    KafkaCode.UNSUPPORTED_VERSION: ("FEATURE_NOT_ENABLED",),
    KafkaCode.TOPIC_AUTHORIZATION_FAILED: ("PERMISSION_DENIED", "UNAUTHENTICATED"),
}
_CODES = {reason: code for code, reasons in _REASONS.items() for reason in reasons}
# These parts of a topic's definition are not configs in Kafka.
_FIELD_CODES = {
    "config.partitions": KafkaCode.INVALID_PARTITIONS,
    "config.replication_factor": KafkaCode.INVALID_REPLICATION_FACTOR,
    "assignments": KafkaCode.INVALID_REPLICA_ASSIGNMENT,
}


def code_of(refused: RequestRefused) -> KafkaCode:
    """Returns the code for a refusal that concerns a topic or a partition."""
    if refused.reason == "BAD_CONFIG":
        for violation in refused.error.field_violations:
            if violation.field in _FIELD_CODES:
                return _FIELD_CODES[violation.field]
    return _CODES.get(refused.reason, KafkaCode.UNKNOWN_SERVER_ERROR)
