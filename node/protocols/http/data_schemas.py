"""Defines the JSON schemas of the record and session endpoints, which have no protobuf form."""

from __future__ import annotations

from node.api.auth.options import AuthMode
from node.api.records import HEADERS_MAX, PRIORITY_MAX
from node.base.key_hash_text import KEY_HASHES
from node.protocols.http import record_format
from node.protocols.http.json_input import NUMBER_MAX, UINT32_MAX, JsonObject
from node.protocols.http.producing import PRODUCE_RECORDS_MAX
from node.protocols.http.proto_schemas import BASE64, integer_schema, schema_reference
from node.protocols.http.queues import ACTIONS, PULL_NUMBERS, RECEIPTS_MAX


def _request(required: tuple[str, ...] = (), /, **properties: JsonObject) -> JsonObject:
    return _response(required, **properties) | {"additionalProperties": False}


def _response(required: tuple[str, ...] | None = None, /, **properties: JsonObject) -> JsonObject:
    """Without `required`, all properties are."""
    names = list(properties if required is None else required)
    return {"type": "object", "properties": properties} | ({"required": names} if names else {})


def _array(items: JsonObject, most: int = 0) -> JsonObject:
    return {"type": "array", "items": items} | ({"minItems": 1, "maxItems": most} if most else {})


def _one_of(*schemas: JsonObject) -> JsonObject:
    return {"oneOf": list(schemas)}


def described(schema: JsonObject, description: str) -> JsonObject:
    return schema | {"description": description}


TEXT: JsonObject = {"type": "string"}
COUNT = integer_schema(0, NUMBER_MAX)
PARTITION = integer_schema(0, UINT32_MAX)
ENCODING: JsonObject = {
    "type": "string",
    "enum": list(record_format.ENCODINGS),
    "default": "text",
    "description": "With `text`, only keys and values that are not UTF-8 are returned in base64.",
}
_TIME = integer_schema(-NUMBER_MAX, NUMBER_MAX)
_BOOLEAN: JsonObject = {"type": "boolean"}
_TEXT_OR_NULL: JsonObject = {"type": ["string", "null"]}
_ERROR = schema_reference("Error")
_PARTITION_ERROR = _response(partition=PARTITION, error=_ERROR)
_HEADER_VALUE: JsonObject = {"type": ["string", "number", "boolean", "null"]}
_HEADER = {
    "name": TEXT,
    "value": described(_HEADER_VALUE, "An INT64 beyond 2^53, NaN and infinities are strings."),
    "value_base64": described(BASE64, "Replaces `value`."),
    "type": {"type": "string", "enum": list(record_format.HEADER_TYPES)},
}
_NEW_HEADERS: JsonObject = {
    "anyOf": [
        {"type": "array", "items": _request(("name",), **_HEADER), "maxItems": HEADERS_MAX},
        {"type": "object", "additionalProperties": _HEADER_VALUE, "maxProperties": HEADERS_MAX},
    ]
}
_CONTENT = {
    "key": described(_TEXT_OR_NULL, "Null means no key, which differs from an empty one."),
    "key_base64": described(BASE64, "Replaces `key`."),
    "value": described(_TEXT_OR_NULL, "Null means no value, which differs from an empty one."),
    "value_base64": described(BASE64, "Replaces `value`."),
    "subject": described(TEXT, "The routing key for subscription filters."),
    "priority": described(integer_schema(0, 255), f"Up to {PRIORITY_MAX} without protocol data."),
    "protocol_data_base64": described(BASE64, "What only the sender's protocol can show."),
    "key_hash": described(
        {"enum": list(KEY_HASHES)}, "The hash of the topic that it was read from."
    ),
    "dedup_id": described(TEXT, "A second record with this id is not stored in the partition."),
    "timestamp_ms": described(_TIME, "When the record was created. Default: its append time."),
    "deliver_at_ms": described(COUNT, "Queues do not deliver the record before this time."),
    "expires_at_ms": described(COUNT, "Queues do not deliver the record after this time."),
}
_STORED = ("topic", "partition", "offset", "headers", "subject", "priority", "timestamp_ms")
_LEASED = {"delivery_count": COUNT, "failed_attempts": COUNT, "receipt": TEXT}
_OUTCOMES = ["SETTLED", "ALREADY_SETTLED", "LEASE_LOST", "NOT_FOUND"]

DATA_SCHEMAS: dict[str, JsonObject] = {
    "ErrorResponse": _response(error=_ERROR),
    "NewRecord": _request(
        **_CONTENT,
        headers=_NEW_HEADERS,
        delay_ms=described(COUNT, "Replaces `deliver_at_ms`, counting from the append."),
        ttl_ms=described(COUNT, "Replaces `expires_at_ms`, counting from the append."),
        **{name: {"description": "Ignored."} for name in record_format.ASSIGNED_FIELDS},
    )
    | {"anyOf": [{"required": ["value"]}, {"required": ["value_base64"]}]},
    "StoredRecord": _response(
        (*_STORED, "append_time_ms"),
        topic=TEXT,
        partition=PARTITION,
        offset=COUNT,
        **_CONTENT,
        headers=_array(_response(("name", "type"), **_HEADER)),
        append_time_ms=COUNT,
    ),
    "LeasedRecord": {"allOf": [schema_reference("StoredRecord"), _response(**_LEASED)]},
    "ProduceRequest": _request(
        ("records",),
        records=_array(schema_reference("NewRecord"), PRODUCE_RECORDS_MAX),
        partition=described(PARTITION, "Stores all records there. Default: chosen by key."),
        expected_next_offset=described(COUNT, "Stores them only at this offset of `partition`."),
    ),
    "ProduceResponse": _response(
        results=_array(
            _one_of(
                _response(
                    partition=PARTITION, offset=COUNT, append_time_ms=COUNT, duplicate=_BOOLEAN
                ),
                _PARTITION_ERROR,
            )
        )
    ),
    "ReadResponse": _response(
        ("records", "next_offsets", "more", "errors"),
        scanned_records=described(COUNT, "With a filter: how many records were examined."),
        scanned_until_ms=described(COUNT, "With a filter: the append time of the last of them."),
        unsearched_records=described(
            COUNT, "With a filter: how many of them have a JSON body that is too large to search."
        ),
        records=described(_array(schema_reference("StoredRecord")), "By append time."),
        held_back_partitions=described(
            _array(PARTITION), "Those in which an open transaction hides further records."
        ),
        next_offsets={"type": "object", "additionalProperties": COUNT},
        more=described(_BOOLEAN, "Whether a readable partition has further records."),
        errors=_array(_PARTITION_ERROR),
    ),
    "PullRequest": _request(
        **{name: integer_schema(*bounds) for name, bounds in PULL_NUMBERS.items()},
        partitions=described(_array(PARTITION), "Default: all."),
        request_id=described(TEXT, "A random id. Repeating it returns the same leases."),
        selector=described(TEXT, "Only records of which this SQL-92 condition is true."),
        encoding=ENCODING,
    ),
    "PullResponse": _response(
        records=_array(schema_reference("LeasedRecord")), errors=_array(_PARTITION_ERROR)
    ),
    "SettleRequest": _request(
        ("receipts", "action"),
        receipts=described(_array(TEXT, RECEIPTS_MAX), "All must be of one subscription."),
        action={"type": "string", "enum": list(ACTIONS)},
        delay_ms=described(COUNT, "For `retry`. Default: the subscription's backoff."),
        reason=described(TEXT, "For `retry` and `dead_letter`."),
        headers=described(_NEW_HEADERS, "For `dead_letter`."),
        lease_ms=described(integer_schema(*PULL_NUMBERS["lease_ms"]), "Required for `extend`."),
    ),
    "SettleResponse": _response(
        results=_array(
            _one_of(
                _response(receipt=TEXT, outcome={"type": "string", "enum": _OUTCOMES}),
                _response(receipt=TEXT, error=_ERROR),
            )
        )
    ),
    "LoginRequest": _one_of(
        _request(("user", "password"), user=TEXT, password=TEXT), _request(("token",), token=TEXT)
    ),
    "StartLoginRequest": _request(("redirect_uri",), redirect_uri=TEXT),
    "StartLoginResponse": _response(authorization_url=TEXT, secret=TEXT),
    "FinishLoginRequest": _request(
        ("code", "state", "secret", "redirect_uri"),
        code=TEXT,
        state=TEXT,
        secret=TEXT,
        redirect_uri=TEXT,
    ),
    "BrowserSession": _response(
        ("auth_required", "auth_mode", "principal", "node_id", "version"),
        auth_required=_BOOLEAN,
        auth_mode={"type": "string", "enum": [mode.value for mode in AuthMode]},
        principal=_TEXT_OR_NULL,
        node_id=COUNT,
        version=TEXT,
        display_name=TEXT,
        single_sign_on={"type": "string", "enum": ["offered", "only"]},
        sign_out_url=TEXT,
        session_ended=TEXT,
        session_unavailable=TEXT,
    ),
}
