"""Translates the failures of requests that administer users, ACLs and quotas."""

from __future__ import annotations

from typing import TypedDict

from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.errors import KafkaCode, KafkaRefused, code_of

FAILURES = (KafkaRefused, RequestRefused)

_CODES = {
    "PERMISSION_DENIED": KafkaCode.CLUSTER_AUTHORIZATION_FAILED,
    "UNAUTHENTICATED": KafkaCode.CLUSTER_AUTHORIZATION_FAILED,
    "USER_NOT_FOUND": KafkaCode.RESOURCE_NOT_FOUND,
    "BAD_NAME": KafkaCode.INVALID_REQUEST,
    "NO_LEADER": KafkaCode.REQUEST_TIMED_OUT,
}


class Outcome(TypedDict):
    """Has the two fields with which these responses report on an item."""

    error_code: int
    error_message: str | None


SUCCESS = Outcome(error_code=KafkaCode.NONE, error_message=None)


def failure(call: KafkaCall, why: KafkaRefused | RequestRefused) -> Outcome:
    if isinstance(why, KafkaRefused):
        return Outcome(error_code=call.fail(why.code), error_message=str(why))
    code = _CODES.get(why.reason) or code_of(why)
    return Outcome(error_code=call.fail(code), error_message=why.error.message)
