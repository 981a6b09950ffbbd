"""Applies update masks to the settings in requests, and compares and checks such settings."""

from __future__ import annotations

from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from node.base.rpc.errors import RequestRefused, bad_request


def refuse_unknown_fields(message: Message, field: str) -> None:
    """Raises FEATURE_NOT_ENABLED for a setting of a newer version, which must not be ignored."""
    if unknown := UnknownFieldSet(message):
        number = unknown[0].field_number
        text = f"field {number} of {message.DESCRIPTOR.name} is not known to this node"
        raise RequestRefused("FEATURE_NOT_ENABLED", text, feature=f"{field}.{number}")


def merged[M: Message](old: M, new: M, mask: FieldMask | None) -> M:
    """Returns `old` with the masked fields of `new`. A masked field that `new` lacks is cleared.

    Without a mask, the fields that are present in `new` apply. Raises BAD_REQUEST for an unknown
    path.
    """
    result = type(old)()
    result.CopyFrom(old)
    paths = list(mask.paths) if mask is not None else []
    for path in paths:
        if path not in old.DESCRIPTOR.fields_by_name:
            raise bad_request("update_mask", f"{path!r} is no field of {old.DESCRIPTOR.name}")
    given = [field.name for field, _ in new.ListFields()]
    for name in paths or given:
        result.ClearField(name)
        if name in given:
            result.MergeFrom(type(old)(**{name: getattr(new, name)}))
    return result


def refuse_others[M: Message](what: str, *, asked: M, there: M) -> None:
    """Raises RequestRefused ALREADY_EXISTS, which names the settings, unless all are the same."""
    wrong = [
        (f"config.{field.name}", f"is {_shown(there, field.name)}, not {_shown(asked, field.name)}")
        for field in asked.DESCRIPTOR.fields
        if getattr(asked, field.name) != getattr(there, field.name)
    ]
    if wrong:
        fields = ", ".join(f"{field.removeprefix('config.')} {how}" for field, how in wrong)
        raise RequestRefused("ALREADY_EXISTS", f"{what}: {fields}", violations=wrong)


def _shown(message: Message, name: str) -> str:
    value = getattr(message, name)
    kind = message.DESCRIPTOR.fields_by_name[name].enum_type
    return kind.values_by_number[value].name if kind is not None else repr(value)
