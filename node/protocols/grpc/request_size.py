"""Counts the fields of a request before it is decoded.

The protobuf library cannot be interrupted. It spends up to 150 bytes and 0.2 µs on an empty
message, which takes two bytes to send.
"""

from __future__ import annotations

from collections import Counter
from functools import cache
from typing import Any

from google.protobuf import descriptor_pool

from node.base.records.wire_fields import fields_of
from node.base.rpc.errors import bad_request
from node.base.work.steps import Steps

# The limit for each list of a request. Some methods visit all items before they count them.
LIST_ITEMS_MAX = 20_000
# The limit for a request's weight. A message weighs as much as the fields that its type declares,
# plus `_FIELDS_PER_MESSAGE`. This allows 400,000 headers or 160,000 records.
FIELDS_MAX = 2_400_000
_FIELDS_PER_MESSAGE = 3
_FIELDS_PER_STEP = 2_000
_UNKNOWN_FIELD = ("request", None, 0)


def check_request(path: str, request: bytes) -> Steps[None]:
    """Raises RequestRefused if decoding would build too much, or DecodeError."""
    _, service, name = path.split("/")
    pool: Any = descriptor_pool.Default()
    root = pool.FindServiceByName(service).methods_by_name[name].input_type
    unread = [(root, memoryview(request))]
    list_lengths = Counter[int]()
    seen = 0
    weight = 0
    while unread:
        message, data = unread.pop()
        declared = _message_fields(message)
        for number, _, start, end in fields_of(data):
            field, inner, field_weight = declared.get(number, _UNKNOWN_FIELD)
            if inner is not None and end > start:
                unread.append((inner, data[start:end]))
            if message is root:
                list_lengths[number] += 1
                if list_lengths[number] > LIST_ITEMS_MAX:
                    raise bad_request(field, f"has more than {LIST_ITEMS_MAX} items")
            weight += field_weight
            if weight > FIELDS_MAX:
                raise bad_request(field, "has too many items in all: send less at a time")
            seen += 1
            if seen % _FIELDS_PER_STEP == 0:
                yield


@cache
def _message_fields(message: Any) -> dict[int, tuple[str, Any, int]]:
    """Returns each field's name, its type if that contains further messages, and its weight."""
    by_number = {}
    for field in message.fields:
        inner = field.message_type
        has_messages = inner is not None and any(one.message_type for one in inner.fields)
        weight = 0 if inner is None else _FIELDS_PER_MESSAGE + len(inner.fields)
        by_number[field.number] = field.name, inner if has_messages else None, weight
    return by_number
