"""Parses the settings of topics, queues and the like, as options and definitions give them."""

from __future__ import annotations

from typing import Any

from node.base.config.values import ValueRefused, parse_bytes, parse_duration_ms, parse_number
from node.base.field_text import enum_name, is_unlimited

_YES_OR_NO = {"yes": True, "true": True, "no": False, "false": False}


def field_value(field: Any, text: str) -> int | str:
    """Parses text by the type of a protobuf field, and by the unit in the field's name.

    Raises ValueError.
    """
    if field.enum_type is not None:
        for value in field.enum_type.values:
            if enum_name(field.enum_type, value.number) == text.upper().replace("-", "_"):
                return int(value.number)
        names = (enum_name(field.enum_type, value.number) for value in field.enum_type.values[1:])
        raise ValueError(f"{field.name} is one of {', '.join(names)}, not {text!r}")
    if field.type == field.TYPE_STRING:
        return text
    if field.type == field.TYPE_BOOL:
        if text.lower() not in _YES_OR_NO:
            raise ValueError(f"{field.name} is yes or no, not {text!r}")
        return _YES_OR_NO[text.lower()]
    if is_unlimited(field.name, text):
        return 0
    words = field.name.split("_")
    if "bytes" in words:
        parser = parse_bytes
    elif "ms" in words:
        parser = parse_duration_ms
    else:
        parser = parse_number
    least = -(1 << 31) if field.type == field.TYPE_INT32 else 0
    try:
        number = parser(least)(text)
    except ValueRefused as error:
        raise ValueError(f"{field.name}: {error}") from error
    if field.type == field.TYPE_UINT32 and number >= 1 << 32:
        raise ValueError(f"{field.name}: {text} is above {(1 << 32) - 1}")
    return number
