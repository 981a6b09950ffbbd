"""Derives the status of a gRPC call from the way its HTTP/2 stream ended.

The tables are those of gRPC's http-grpc-status-mapping.md and PROTOCOL-HTTP2.md.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Mapping
from urllib.parse import unquote

from grpc import StatusCode
from h2.errors import ErrorCodes

from quorumq.channel import CallFailed

_BY_GRPC_STATUS = {str(code.value[0]): code for code in StatusCode}
_BY_HTTP_STATUS = {
    "400": StatusCode.INTERNAL,
    "401": StatusCode.UNAUTHENTICATED,
    "403": StatusCode.PERMISSION_DENIED,
    "404": StatusCode.UNIMPLEMENTED,
    "429": StatusCode.UNAVAILABLE,
    "502": StatusCode.UNAVAILABLE,
    "503": StatusCode.UNAVAILABLE,
    "504": StatusCode.UNAVAILABLE,
}
_BY_RESET_CODE: dict[int, StatusCode] = {
    ErrorCodes.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    ErrorCodes.CANCEL: StatusCode.CANCELLED,
    ErrorCodes.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
    ErrorCodes.INADEQUATE_SECURITY: StatusCode.PERMISSION_DENIED,
}


def is_grpc_response(headers: Mapping[bytes, bytes]) -> bool:
    """Returns False if the body after these headers is something else, such as an error page."""
    content_type = headers.get(b"content-type", b"application/grpc").lower()
    return headers.get(b":status") == b"200" and content_type.startswith(b"application/grpc")


def status_of_headers(headers: Mapping[bytes, bytes]) -> CallFailed:
    """Returns the status in the last headers of a call. `grpc-status` overrides the HTTP status."""
    if b"grpc-status" in headers:
        return _grpc_status(headers)
    if b":status" not in headers:
        return missing_status()
    http_status = headers[b":status"].decode("latin-1")
    code = _BY_HTTP_STATUS.get(http_status, StatusCode.UNKNOWN)
    return CallFailed(code, f"received HTTP status {http_status} instead of a gRPC response")


def status_of_reset(error_code: int) -> CallFailed:
    code = _BY_RESET_CODE.get(error_code, StatusCode.INTERNAL)
    return CallFailed(code, f"received RST_STREAM with error code {error_code:d}")


def missing_status() -> CallFailed:
    return CallFailed(StatusCode.UNKNOWN, "the stream ended without a status")


def _grpc_status(headers: Mapping[bytes, bytes]) -> CallFailed:
    trailers: dict[str, str | bytes] = {}
    for name, value in headers.items():
        # Binary values are base64 with optional padding.
        is_binary = name.endswith(b"-bin")
        trailers[name.decode()] = b64decode(value + b"==") if is_binary else value.decode("latin-1")
    code = _BY_GRPC_STATUS.get(str(trailers.pop("grpc-status")), StatusCode.UNKNOWN)
    details = unquote(trailers.pop("grpc-message", ""))
    return CallFailed(code, details, tuple(trailers.items()))
