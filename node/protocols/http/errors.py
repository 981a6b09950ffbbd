"""Maps the broker's errors to HTTP statuses."""

from __future__ import annotations

import math

from node.base.rpc.errors import KIND_OF, RequestRefused, reason_of
from quorumq.v1 import errors_pb2

_STATUS_BY_CODE = {
    "INVALID_ARGUMENT": 400,
    "OUT_OF_RANGE": 400,
    "UNIMPLEMENTED": 400,  # The request names a feature; the server has not failed.
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "NOT_FOUND": 404,
    "ALREADY_EXISTS": 409,
    "FAILED_PRECONDITION": 409,
    "RESOURCE_EXHAUSTED": 429,
    "ABORTED": 503,
}
_STATUS_BY_REASON = {
    "RECORD_TOO_LARGE": 413,
    "BATCH_TOO_LARGE": 413,
    "THROTTLED": 429,
    "WINDOW_EXCEEDED": 429,
    "DEDUP_FULL": 429,
    "OUTCOME_UNKNOWN": 504,
}


class HttpRefused(RequestRefused):
    """Rejects a request with a status that is more precise than that of its reason."""

    def __init__(self, status: int, message: str, *, limit: tuple[str, int] | None = None) -> None:
        super().__init__("BAD_REQUEST", message, limit=limit)
        self.status = status


def http_status(refused: RequestRefused) -> int:
    if isinstance(refused, HttpRefused):
        return refused.status
    reason = refused.reason
    return _STATUS_BY_REASON.get(reason) or _STATUS_BY_CODE.get(KIND_OF[reason].code.name, 500)


def error_headers(error: errors_pb2.Error) -> dict[str, str]:
    if reason_of(error) == "UNAUTHENTICATED":
        # Offering Basic would make browsers show their own dialog and remember the password.
        return {"WWW-Authenticate": 'Bearer realm="quorumq"'}
    if error.retriable:
        return {"Retry-After": str(max(1, math.ceil(error.retry_after_ms / 1000)))}
    return {}
