"""Converts between the values of the adapter protocol and those of the Python library."""

from __future__ import annotations

from base64 import b64decode, b64encode
from typing import Any

import quorumq
from clients.conformance.driver import Json
from quorumq import errors
from quorumq.offsets import Start
from quorumq.testing.launcher import ClusterError
from quorumq.v1 import records_pb2

_HEADER_TYPES = {
    "bytes": records_pb2.HEADER_TYPE_BYTES,
    "string": records_pb2.HEADER_TYPE_STRING,
    "int64": records_pb2.HEADER_TYPE_INT64,
    "double": records_pb2.HEADER_TYPE_DOUBLE,
    "bool": records_pb2.HEADER_TYPE_BOOL,
    "timestamp": records_pb2.HEADER_TYPE_TIMESTAMP_MS,
}
_HEADER_TYPE_NAMES: dict[int, str] = {number: name for name, number in _HEADER_TYPES.items()}

# The Python library has finer classes than the others. Subclasses come before their bases.
_ERROR_CLASSES: tuple[tuple[type[Exception], str], ...] = (
    (errors.Unavailable, "Unavailable"),
    (errors.ResourceExhausted, "ResourceExhausted"),
    (errors.DeliveryTimeout, "DeliveryTimeout"),
    (errors.OutcomeUnknown, "OutcomeUnknown"),
    (errors.Closed, "Closed"),
    (errors.NotSent, "Closed"),
    (errors.ProducerFailed, "ProducerFailed"),
    (errors.SessionLost, "SessionLost"),
    (errors.LeaseLost, "LeaseLost"),
    (errors.TransactionAborted, "TransactionAborted"),
    (errors.FailedPrecondition, "FailedPrecondition"),
    (errors.StalePartitions, "FailedPrecondition"),
    (errors.AlreadyExists, "AlreadyExists"),
    (errors.NotFound, "NotFound"),
    (errors.OffsetOutOfRange, "OffsetOutOfRange"),
    (errors.InvalidRequest, "InvalidRequest"),
    (errors.FeatureNotEnabled, "FeatureNotEnabled"),
    (errors.Unauthenticated, "Unauthenticated"),
    (errors.PermissionDenied, "PermissionDenied"),
    (errors.Corrupt, "Corrupt"),
    (errors.InternalError, "Internal"),
    (errors.HandlerFailed, "HandlerFailed"),
    (errors.InvalidBody, "InvalidBody"),
)


def encode_error(error: Exception) -> Json:
    """Returns the ERROR of a library error or a rejected argument."""
    if not isinstance(error, quorumq.QuorumqError):
        return {
            "class": "Error" if isinstance(error, ClusterError) else "Argument",
            "message": str(error),
        }
    fields = {
        "class": next((name for kind, name in _ERROR_CLASSES if isinstance(error, kind)), "Error"),
        "reason": error.reason,
        "retriable": error.retriable,
        "outcome_known": error.outcome_known,
        "message": str(error),
    }
    if isinstance(error, errors.TransactionAborted):
        fields["abort_reason"] = error.abort_reason
    if error.retry_after_ms is not None:
        fields["retry_after_ms"] = error.retry_after_ms
    return fields


def decode_header(header: Json) -> quorumq.Header:
    """Converts a HEADER."""
    value, kind = header["value"], header["type"]
    if value is not None:
        converters: dict[str, Any] = {"bytes": b64decode, "int64": int, "double": float}
        value = converters[kind](value) if kind in converters else value
    return quorumq.Header(header["name"], value, _HEADER_TYPES[kind])


def decode_outgoing(record: Json) -> Json:
    """Returns the arguments of `Producer.send` for an OUTGOING."""
    options = {name: record[name] for name in quorumq.RecordOptions._fields if name in record}
    return {
        "value": _decode_bytes(record.get("value")),
        "key": _decode_bytes(record.get("key")),
        "headers": [decode_header(header) for header in record.get("headers", ())],
        "partition": record.get("partition"),
        "timestamp_ms": record.get("timestamp_ms"),
        "dedup_id": record.get("dedup_id"),
        "options": quorumq.RecordOptions(**options) if options else None,
    }


def decode_start(start: Any) -> Start:
    """Converts a START."""
    if isinstance(start, dict):
        start = start["offset"] if "offset" in start else quorumq.Time(start["time_ms"])
    decoded: Start = start
    return decoded


def encode_record(record: quorumq.Record | quorumq.ConsumedRecord) -> Json:
    """Returns a RECORD, with the counts of a LEASED if the record has them."""
    fields = record._asdict()
    fields.pop("held", None)
    return fields | {
        "key": _encode_bytes(record.key),
        "value": _encode_bytes(record.value),
        "headers": [_encode_header(header) for header in record.headers],
    }


def _encode_header(header: quorumq.Header) -> Json:
    kind, value = _HEADER_TYPE_NAMES.get(header.type, "bytes"), header.value
    if isinstance(value, bytes):
        value = _encode_bytes(value)
    elif kind == "int64" and value is not None:
        value = str(value)
    return {"name": header.name, "type": kind, "value": value}


def _decode_bytes(text: str | None) -> bytes | None:
    return None if text is None else b64decode(text)


def _encode_bytes(data: bytes | None) -> str | None:
    return None if data is None else b64encode(data).decode()
