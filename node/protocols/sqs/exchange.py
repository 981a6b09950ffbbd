"""Defines the HTTP request and response of the protocol, and renders both wire formats."""

from __future__ import annotations

from dataclasses import dataclass

import orjson

from node.base.rpc.errors import RequestRefused
from node.base.work.steps import Steps, append_parts
from node.protocols.sqs import json_format, query_format
from node.protocols.sqs.errors import SqsError, error_of
from node.protocols.sqs.identifiers import new_uuid
from node.protocols.sqs.shapes import Parameters

# A message has at most 1 MiB, and escaping can triple that in either format.
REQUEST_BYTES_MAX = 4 << 20
UNKNOWN_OPERATION = "Unknown"
WARNING_HEADER = "x-quorumq-warning"
_JSON = "application/x-amz-json-1.0"
_QUERY_JSON = "application/json"
_XML = "text/xml; charset=utf-8"


@dataclass(slots=True)
class SqsRequest:
    """Holds the parts of an HTTP request that SQS uses."""

    method: str
    path: str  # This and the query are still URL-encoded.
    query: str
    target: str  # The header X-Amz-Target.
    content_type: str
    body: bytes
    base_url: str  # Queue URLs begin with this. It has no trailing slash.
    trace_header: str = ""  # The header X-Amzn-Trace-Id.
    accept: str = ""

    @property
    def accepts_json(self) -> bool:
        """Whether a request of the Query protocol asks for JSON instead of XML."""
        return self.accept.lower().startswith(_QUERY_JSON)

    @property
    def is_json(self) -> bool:
        return bool(self.target) or self.content_type.startswith("application/x-amz-json")


@dataclass(slots=True)
class SqsResponse:
    """Holds an HTTP response, and its labels for metrics. Both labels come from fixed sets."""

    status: int
    headers: dict[str, str]
    body: bytes | bytearray
    operation: str = UNKNOWN_OPERATION
    error_code: str = ""


def result_response(
    request: SqsRequest, operation: str, result: Parameters | None, *, is_large: bool = False
) -> Steps[SqsResponse]:
    """Renders a success. `result` is None for an operation that has no output."""
    request_id = new_uuid()
    body: bytes | bytearray
    if request.is_json or request.accepts_json:
        content_type = _JSON
        document = result or {}
        if not request.is_json:
            content_type = _QUERY_JSON
            document = query_format.json_document(operation, result, request_id)
        if is_large:
            body = bytearray()
            yield from append_parts(body, json_format.parts_of(document))
        else:
            body = orjson.dumps(document)
    else:
        content_type = _XML
        body = yield from query_format.render(operation, result, request_id)
    headers = {"Content-Type": content_type, "x-amzn-RequestId": request_id}
    return SqsResponse(200, headers, body, operation)


def error_response(
    request: SqsRequest, error: SqsError | RequestRefused, operation: str = UNKNOWN_OPERATION
) -> SqsResponse:
    """Renders an error in the request's wire format. The request's body is not needed."""
    if isinstance(error, RequestRefused):
        error = error_of(error)
    request_id = new_uuid()
    kind = error.kind
    headers = {"Content-Type": _JSON if request.is_json else _XML, "x-amzn-RequestId": request_id}
    if request.is_json:
        # SDKs take the error code from this header, so that it equals that of the Query protocol.
        fault = "Sender" if error.is_sender_fault else "Receiver"
        headers["x-amzn-query-error"] = f"{kind.query_code};{fault}"
        body = orjson.dumps({"__type": kind.json_type, "message": error.message})
    elif request.accepts_json:
        headers["Content-Type"] = _QUERY_JSON
        body = orjson.dumps({"Error": query_format.error_members(error), "RequestId": request_id})
    else:
        body = query_format.render_error(error, request_id)
    if error.code == "MethodNotAllowed":
        headers["Allow"] = "GET, POST"
    return SqsResponse(kind.status, headers, body, operation, error.code)
