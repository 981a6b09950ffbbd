"""Builds message classes that behave like kafka-python's from short declarations.

A declaration has one field per line: `name type[?] [=default] [vFIRST+]`. A question mark allows
null, which is then the default. The fields of a structure are indented below it, and its class is
an attribute of the enclosing class, named after its type.
"""

from __future__ import annotations

from textwrap import dedent
from typing import Any

from kafka.protocol.api_message import ApiMessage
from kafka.protocol.schemas import StructField

_INDENT = 4


def declare(name: str, key: int, versions: str, *, request: str, response: str) -> tuple[Any, Any]:
    """Returns the request and response classes of an API whose versions are all flexible."""
    common = {"apiKey": key, "validVersions": versions, "flexibleVersions": "0+"}
    return (
        _message_class({**common, "name": f"{name}Request", "type": "request"}, request),
        _message_class({**common, "name": f"{name}Response", "type": "response"}, response),
    )


def _message_class(schema: dict[str, Any], declaration: str) -> Any:
    schema["fields"] = _fields(declaration)
    meta: Any = type(ApiMessage)
    parts = schema["name"], (ApiMessage,), {"_json": schema, "_struct": StructField(schema)}
    # With `init=False`, the metaclass does not read the schema from a file.
    kind = meta.__new__(meta, *parts, init=False)
    meta.__init__(kind, *parts)
    _set_struct_defaults(kind._struct)
    return kind


def _fields(declaration: str) -> list[dict[str, Any]]:
    levels: list[list[dict[str, Any]]] = [[]]  # the fields of each open structure, outermost first
    for line in filter(str.strip, dedent(declaration).splitlines()):
        depth = (len(line) - len(line.lstrip())) // _INDENT
        if depth == len(levels):
            parent = levels[-1][-1]
            levels.append(parent.setdefault("fields", []))
        del levels[depth + 1 :]
        levels[depth].append(_field(*line.split()))
    return levels[0]


def _field(name: str, kind: str, *options: str) -> dict[str, Any]:
    field = {"name": name, "type": kind.removesuffix("?"), "versions": "0+"}
    if kind.endswith("?"):
        field |= {"nullableVersions": "0+", "default": "null"}
    for option in options:
        key = {"=": "default", "v": "versions"}[option[0]]
        field[key] = option[1:]
    return field


def _set_struct_defaults(struct: Any) -> None:
    """Lets a caller omit a required structure, for which kafka-python has no default."""
    for field in struct.fields.values():
        if field.is_struct() or field.is_struct_array():
            _set_struct_defaults(field)
        if field.is_struct() and not field.nullable_for_version_q(0):
            field._default = field.data_class()
