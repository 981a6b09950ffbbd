"""Converts the values of AMQP tables to JSON, as RabbitMQ's management API shows them."""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from node.protocols.amqp.tables import NESTING_MAX


def json_text(table: object, *, bytes_max: int) -> str:
    """Returns the same text for equal tables. Raises ValueError if it is too long or too deep."""
    if _has_at_most(bytes_max, table):  # Converting megabytes would stall the event loop.
        value = json_value(table)
        text = json.dumps(value, sort_keys=True, ensure_ascii=False, separators=(",", ":"))
        if len(text.encode()) <= bytes_max:
            return text
    raise ValueError(f"they take more than {bytes_max} bytes as JSON")


def _has_at_most(count: int, table: object) -> bool:
    """Counts the values of a table, including nested ones."""
    values = [table]
    for value in values:
        if isinstance(value, Mapping | list):
            if len(values) + len(value) > count:
                return False
            values.extend(value.values() if isinstance(value, Mapping) else value)
    return True


def json_value(value: object, depth: int = 0) -> Any:
    """Raises ValueError for a value that no table can hold."""
    if depth > NESTING_MAX:
        raise ValueError(f"they are nested more than {NESTING_MAX} deep")
    match value:
        case str():
            return value.encode(errors="replace").decode()
        case bytes():
            return _text_of(value)
        case int() if not -(2**63) <= value < 2**63:
            return str(value)  # AMQP 1.0 could not return it as a long.
        case float() | Decimal():
            return float(value) if math.isfinite(value) else str(value)
        case Mapping():
            return {json_value(name): json_value(inner, depth + 1) for name, inner in value.items()}
        case list():
            return [json_value(inner, depth + 1) for inner in value]
        case _:
            return value


def _text_of(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return f"Not UTF-8, base64 is: {base64.b64encode(data).decode()}"
