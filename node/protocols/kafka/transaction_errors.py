"""Translates the refusals of the transaction coordinator into Kafka's error codes."""

from __future__ import annotations

import logging

from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.errors import KafkaCode

logger = logging.getLogger(__name__)

_FINAL = {
    "PERMISSION_DENIED": KafkaCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    "UNAUTHENTICATED": KafkaCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    # Every client gives up at this code, whereas some retry UNSUPPORTED_VERSION for ever.
    "FEATURE_NOT_ENABLED": KafkaCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    "PRODUCER_FENCED": KafkaCode.PRODUCER_FENCED,
    # As in Kafka, a producer whose transaction has timed out is told that it is fenced.
    "TRANSACTION_ABORTED": KafkaCode.PRODUCER_FENCED,
    "PRODUCER_EXPIRED": KafkaCode.INVALID_PRODUCER_ID_MAPPING,
    "TRANSACTION_NOT_FOUND": KafkaCode.TRANSACTIONAL_ID_NOT_FOUND,
    "TRANSACTION_NOT_OPEN": KafkaCode.INVALID_TXN_STATE,
    "BAD_REQUEST": KafkaCode.INVALID_REQUEST,
    "BAD_NAME": KafkaCode.INVALID_REQUEST,
    "QUOTA": KafkaCode.POLICY_VIOLATION,
    "READ_ONLY": KafkaCode.POLICY_VIOLATION,
    "INTERNAL": KafkaCode.UNKNOWN_SERVER_ERROR,
}
_EXPLAINED = ("FEATURE_NOT_ENABLED", "BAD_REQUEST", "BAD_NAME", "QUOTA", "READ_ONLY")


def transaction_code(refused: RequestRefused, *, knows_fenced: bool) -> KafkaCode:
    """Returns the code, and logs a reason that the response has no room for.

    `knows_fenced` states whether the request's version has PRODUCER_FENCED. After any temporary
    refusal, the client looks for the coordinator again and repeats its request.
    """
    if any(one.field == "timeout_ms" for one in refused.error.field_violations):
        return KafkaCode.INVALID_TRANSACTION_TIMEOUT
    code = _FINAL.get(refused.reason, KafkaCode.COORDINATOR_NOT_AVAILABLE)
    if refused.reason in _EXPLAINED:
        logger.info("refused a request of a Kafka transaction: %s", refused)
    if code is KafkaCode.PRODUCER_FENCED and not knows_fenced:
        return KafkaCode.INVALID_PRODUCER_EPOCH
    return code
