"""Converts between protobuf messages and the JSON of the administration calls.

The library's `json_format` is not used because it writes 64-bit integers as strings, rejects
snake_case in field masks, skips invalid base64, and quotes values such as passwords in its errors.
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Callable
from functools import cache
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from node.api.rpc_calls import snake_case
from node.base.rpc.errors import bad_request
from node.protocols.http import json_input
from node.protocols.http.json_input import NUMBER_MAX, UINT32_MAX, JsonObject

LIST_ITEMS_MAX = 20_000
FIELD_MASK = "google.protobuf.FieldMask"
INTEGER_RANGES = {
    FieldDescriptor.CPPTYPE_INT32: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.CPPTYPE_UINT32: (0, UINT32_MAX),
    FieldDescriptor.CPPTYPE_INT64: (-NUMBER_MAX, NUMBER_MAX),
    FieldDescriptor.CPPTYPE_UINT64: (0, NUMBER_MAX),
}
FLOATS = (FieldDescriptor.CPPTYPE_DOUBLE, FieldDescriptor.CPPTYPE_FLOAT)

# The stubs distinguish the descriptor classes of protobuf's two implementations.
AnyDescriptor = Any
_Convert = Callable[[Any], Any]


def to_json(message: Message) -> JsonObject:
    """Returns all fields, except those with presence that are not set."""
    fields: JsonObject = {}
    for name, has_presence, convert in _writers(message.DESCRIPTOR):
        if not has_presence or message.HasField(name):
            value = getattr(message, name)
            fields[name] = value if convert is None else convert(value)
    return fields


def enum_names(enum: AnyDescriptor) -> dict[int, str]:
    """Returns the JSON names by number. Reasons have no prefix, as in logs and trailers."""
    prefix = "REASON_" if enum.full_name == "quorumq.v1.Reason" else ""
    return {value.number: value.name.removeprefix(prefix) for value in enum.values}


def is_map(field: AnyDescriptor) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def double_json(value: float) -> float | str:
    return value if math.isfinite(value) else json.dumps(value)


def base64_json(value: bytes) -> str:
    return base64.b64encode(value).decode()


@cache
def _writers(descriptor: AnyDescriptor) -> list[tuple[str, bool, _Convert | None]]:
    """Returns each field's name, whether it can be unset, and its `_writer`."""
    return [(field.name, field.has_presence, _writer(field)) for field in descriptor.fields]


def _writer(field: AnyDescriptor) -> _Convert | None:
    """Returns the function that converts a field's value to JSON, or None if it needs none."""
    if is_map(field):
        write = _item_writer(field.message_type.fields_by_name["value"]) or (lambda item: item)
        return lambda items: {str(key): write(item) for key, item in items.items()}
    convert = _item_writer(field)
    if not field.is_repeated:
        return convert
    return list if convert is None else lambda items: list(map(convert, items))


def _item_writer(field: AnyDescriptor) -> _Convert | None:
    """Returns the converter for a single value of the field's type, or None if it needs none."""
    if field.message_type is not None:
        is_mask = field.message_type.full_name == FIELD_MASK
        return (lambda mask: ",".join(mask.paths)) if is_mask else to_json
    if field.enum_type is not None:
        names = enum_names(field.enum_type)
        return lambda number: names.get(number, number)  # A newer node may know more values.
    if field.type == FieldDescriptor.TYPE_BYTES:
        return base64_json
    return double_json if field.cpp_type in FLOATS else None


def fill_message(message: Message, document: object, path: str = "") -> None:
    """Sets the fields of an empty message. Null means absent. Raises RequestRefused."""
    fields = _fields_by_json_name(message.DESCRIPTOR)
    # A slot is a oneof, or a field with its two spellings. Only one name may fill it.
    name_by_slot: dict[str, str] = {}
    for name, value in json_input.as_object(document, path, fields).items():
        if value is None:
            continue
        field = fields[name]
        field_path = json_input.field_path(path, name)
        slot = (field.containing_oneof or field).name
        if slot in name_by_slot:
            raise bad_request(field_path, f"cannot be set together with {name_by_slot[slot]}")
        name_by_slot[slot] = name
        _fill_field(message, field, value, field_path)


@cache
def _fields_by_json_name(descriptor: AnyDescriptor) -> dict[str, AnyDescriptor]:
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def _fill_field(message: Message, field: AnyDescriptor, value: object, path: str) -> None:
    target = getattr(message, field.name)
    if is_map(field):
        _fill_map(target, field.message_type, value, path)
    elif field.is_repeated:
        for index, item in enumerate(json_input.as_array(value, path, 0, LIST_ITEMS_MAX)):
            if field.message_type is None:
                target.append(_scalar(field, item, f"{path}[{index}]"))
            else:
                fill_message(target.add(), item, f"{path}[{index}]")
    elif field.message_type is None:
        setattr(message, field.name, _scalar(field, value, path))
    elif field.message_type.full_name == FIELD_MASK:
        target.SetInParent()
        text = json_input.as_text(value, path)
        if len(text) > LIST_ITEMS_MAX:
            raise bad_request(path, f"has more than {LIST_ITEMS_MAX} characters")
        target.paths.extend(snake_case(name.strip()) for name in text.split(",") if name)
    else:
        target.SetInParent()
        fill_message(target, value, path)


def _fill_map(target: Any, entry: AnyDescriptor, value: object, path: str) -> None:
    if not isinstance(value, dict):
        raise bad_request(path, "must be an object")
    key_field, value_field = entry.fields
    for name, item in value.items():
        at = json_input.field_path(path, name)
        key = _scalar(key_field, name, at)
        if value_field.message_type is None:
            target[key] = _scalar(value_field, item, at)
        else:
            fill_message(target[key], item, at)


def _scalar(field: AnyDescriptor, value: object, path: str) -> object:
    if field.enum_type is not None:
        names = enum_names(field.enum_type)
        if type(value) is int and value in names:
            return value
        numbers = {name: number for number, name in names.items()}
        return numbers[json_input.as_choice(value, path, numbers)]
    if field.cpp_type in INTEGER_RANGES:
        return json_input.as_integer(value, path, *INTEGER_RANGES[field.cpp_type])
    if field.cpp_type in FLOATS:
        return json_input.as_double(value, path)
    if field.type == FieldDescriptor.TYPE_BOOL:
        return json_input.as_boolean(value, path)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return json_input.as_base64(value, path)
    return json_input.as_text(value, path)
