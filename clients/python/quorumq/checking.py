"""What a program wants to send, checked against what holds for every topic."""

from __future__ import annotations

from typing import Any

from quorumq.arguments import (
    check_types,
    milliseconds,
    wrong_type,
)
from quorumq.records import (
    Headers,
    RecordOptions,
    encoded_header,
    header_pairs,
)
from quorumq.v1 import records_pb2

HEADERS_MAX = 1_000
DEDUP_ID_BYTES_MAX = 200
NUMBER_MAX = (1 << 53) - 1
SUBJECT_BYTES_MAX = 1_000
PRIORITY_MAX = 9
YEAR_MS = 31_536_000_000
_COPIED_PRIORITY_MAX = 255  # of a message from AMQP


def checked_record(
    *,
    key: bytes | None,
    value: bytes | None,
    headers: Headers,
    timestamp_ms: int | None,
    dedup_id: str | None,
    options: RecordOptions | None = None,
) -> records_pb2.Record:
    """Raises ValueError or TypeError for what every node refuses: its batch would fail with it."""
    if timestamp_ms is not None and not 0 <= timestamp_ms <= NUMBER_MAX:
        raise ValueError(f"timestamp_ms must be within 0 and 2^53-1, not {timestamp_ms}")
    headers = header_pairs(headers) if headers else ()
    if len(headers) > HEADERS_MAX:
        raise ValueError(f"a record has at most {HEADERS_MAX} headers, not {len(headers)}")
    if dedup_id is not None and not 1 <= len(dedup_id.encode()) <= DEDUP_ID_BYTES_MAX:
        raise ValueError(f"a dedup_id has 1 to {DEDUP_ID_BYTES_MAX} bytes: {dedup_id!r}")
    return records_pb2.Record(
        key=key,
        value=value,
        timestamp_ms=timestamp_ms,
        headers=[encoded_header(header) for header in headers] if headers else None,
        dedup_id=dedup_id,
        **(_option_fields(options) if options else {}),
    )


def check_record_types(timestamp_ms: object, dedup_id: object, options: object) -> None:
    """Names the argument that made `checked_record` fail, if it is one of these."""
    given = {"timestamp_ms": timestamp_ms, "dedup_id": dedup_id, "options": options}
    check_types(checked_record, given)
    if isinstance(options, RecordOptions):
        check_types(RecordOptions, options._asdict())


def _option_fields(options: RecordOptions) -> dict[str, Any]:
    """Checks the options and returns those that are set, as fields of a protobuf Record."""
    fields = options._asdict()
    priority_max = _COPIED_PRIORITY_MAX if options.protocol_data else PRIORITY_MAX
    if not 0 <= options.priority <= priority_max:
        raise ValueError(f"a priority is 0 to {priority_max}, not {options.priority}")
    if len(options.subject.encode()) > SUBJECT_BYTES_MAX:
        raise ValueError(f"a subject has at most {SUBJECT_BYTES_MAX} bytes")
    for relative, absolute in (("delay_ms", "deliver_at_ms"), ("ttl_ms", "expires_at_ms")):
        after, at = fields[relative], fields[absolute]
        if after is not None and type(after) is not int:
            after = fields[relative] = milliseconds(relative, after)
        if after is not None and at is not None:
            raise ValueError(f"{relative} and {absolute} say the same: give one of them")
        least = 1 if relative == "ttl_ms" else 0  # on the wire 0 means for ever
        if after is not None and not least <= after <= YEAR_MS:
            raise ValueError(f"{relative} is {least} to {YEAR_MS}, one year, not {after}")
        if at is not None and not 0 <= at <= NUMBER_MAX:
            raise ValueError(f"{absolute} is 0 to 2^53-1, not {at}")
    return {name: value for name, value in fields.items() if value}


def as_bytes(name: str, given: bytes | None) -> bytes | None:
    """Only bytes can be kept until they are sent without a copy."""
    if given is None or type(given) is bytes:
        return given
    if isinstance(given, bytes | bytearray | memoryview):
        return bytes(given)
    raise wrong_type(name, "bytes or None", given)
