"""Prints TypeScript declarations of the API's JSON messages, so that tsc checks field names."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf.descriptor import FieldDescriptor

from quorumq.v1 import (
    admin_pb2,
    connections_pb2,
    errors_pb2,
    events_pb2,
    messaging_pb2,
    mirrors_pb2,
    mqtt_pb2,
    policies_pb2,
    queues_pb2,
    records_pb2,
    routing_pb2,
    schedules_pb2,
    security_pb2,
    transactions_pb2,
)

_MODULES = (
    admin_pb2,
    connections_pb2,
    errors_pb2,
    events_pb2,
    messaging_pb2,
    mirrors_pb2,
    mqtt_pb2,
    policies_pb2,
    queues_pb2,
    records_pb2,
    routing_pb2,
    schedules_pb2,
    security_pb2,
    transactions_pb2,
)
_SCALARS = {
    FieldDescriptor.TYPE_BOOL: "boolean",
    FieldDescriptor.TYPE_BYTES: "string",
    FieldDescriptor.TYPE_STRING: "string",
}


def _field(field: Any) -> str:
    if field.message_type and field.message_type.GetOptions().map_entry:
        value = field.message_type.fields_by_name["value"]
        kind = value.enum_type.name if value.enum_type else _SCALARS.get(value.type, "number")
        return f"{field.name}: {{ [name: string]: {kind} }};"
    named = field.message_type or field.enum_type
    kind = named.name if named else _SCALARS.get(field.type, "number")
    if kind == "FieldMask":
        kind = "string"
    if field.is_repeated:
        return f"{field.name}: {kind}[];"
    return f"{field.name}{'?' if field.containing_oneof else ''}: {kind};"


def _declarations(file: Any) -> Iterator[str]:
    for enum in file.enum_types_by_name.values():
        yield f"type {enum.name} = {' | '.join(repr(value.name) for value in enum.values)};"
    for message in file.message_types_by_name.values():
        yield f"interface {message.name} {{ {' '.join(map(_field, message.fields))} }}"
    for service in file.services_by_name.values():
        calls = (
            f"{call.name}: [{call.input_type.name}, {call.output_type.name}];"
            for call in service.methods
        )
        yield f"interface {service.name} {{ {' '.join(calls)} }}"


if __name__ == "__main__":
    print("declare namespace Api {")
    for module in _MODULES:
        print(*_declarations(module.DESCRIPTOR), sep="\n")
    print("}")
