"""Translates the failures of group requests into Kafka's error codes."""

from __future__ import annotations

import logging
from typing import Any

from node.api.topics.groups import Failure, GroupRefused
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.errors import DENIED, KafkaCode, KafkaRefused
from node.protocols.kafka.routes import KafkaCall

logger = logging.getLogger(__name__)

FAILURES = (GroupRefused, RequestRefused)

# Most error codes make a client give up. Refusals not listed here are therefore reported as
# COORDINATOR_NOT_AVAILABLE, after which it repeats the request.
_FINAL = {
    **dict.fromkeys(DENIED, KafkaCode.GROUP_AUTHORIZATION_FAILED),
    "QUOTA": KafkaCode.POLICY_VIOLATION,
    "READ_ONLY": KafkaCode.POLICY_VIOLATION,
    "BAD_CONFIG": KafkaCode.POLICY_VIOLATION,
    "TRANSACTION_NOT_OPEN": KafkaCode.INVALID_PRODUCER_EPOCH,
    "INTERNAL": KafkaCode.UNKNOWN_SERVER_ERROR,
}
# These are normal, so metrics do not count them as errors.
_STEPS_OF_A_REBALANCE = (KafkaCode.MEMBER_ID_REQUIRED, KafkaCode.REBALANCE_IN_PROGRESS)
_LOGGED_CODES = (
    KafkaCode.POLICY_VIOLATION,
    KafkaCode.GROUP_MAX_SIZE_REACHED,
    KafkaCode.INCONSISTENT_GROUP_PROTOCOL,
    KafkaCode.INVALID_REQUEST,
)


def group_code(call: KafkaCall, why: Failure | KafkaRefused | None) -> KafkaCode:
    """Returns the code for a failure, and logs the reason that the response has no room for."""
    if why is None:
        return KafkaCode.NONE
    if isinstance(why, KafkaRefused):
        code = why.code
    elif isinstance(why, GroupRefused):
        code = KafkaCode[why.error.name]
    elif why.is_protection:
        code = KafkaCode.POLICY_VIOLATION
    else:
        code = _FINAL.get(why.reason, KafkaCode.COORDINATOR_NOT_AVAILABLE)
    if code in _LOGGED_CODES and not call.first_error:
        logger.info("refused a group request from %s: %s", call.context.client_host(), why)
    return code if code in _STEPS_OF_A_REBALANCE else call.fail(code)


def error_fields(call: KafkaCall, why: Failure) -> dict[str, Any]:
    message = why.error.message if isinstance(why, RequestRefused) else str(why)
    return {"error_code": group_code(call, why), "error_message": message}
