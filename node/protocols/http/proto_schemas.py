"""Derives JSON schemas from protobuf descriptors, matching the JSON of proto_json.py."""

from __future__ import annotations

from google.protobuf.descriptor import FieldDescriptor

from node.protocols.http import proto_json
from node.protocols.http.json_input import JsonObject

BASE64: JsonObject = {"type": "string", "format": "byte", "contentEncoding": "base64"}


def schema_reference(name: str) -> JsonObject:
    return {"$ref": f"#/components/schemas/{name}"}


def integer_schema(least: int, most: int) -> JsonObject:
    return {"type": "integer", "format": "int64", "minimum": least, "maximum": most}


class ProtoSchemas:
    """Collects the schemas of messages and of everything that they contain.

    A message has two schemas. In a request every field is optional and unknown ones are rejected.
    In a response most fields are always present, and later releases may add more.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, JsonObject] = {}

    def message(self, descriptor: proto_json.AnyDescriptor, *, is_input: bool) -> JsonObject:
        """Returns a reference to the message's schema."""
        name = _schema_name(descriptor)
        if is_input and not name.endswith("Request"):
            name += "Input"
        if name not in self.by_name:
            # It is registered before its fields are visited, because messages may be recursive.
            schema = self.by_name[name] = {"type": "object"}
            schema.update(self._members(descriptor, is_input))
        return schema_reference(name)

    def _members(self, descriptor: proto_json.AnyDescriptor, is_input: bool) -> JsonObject:
        fields = descriptor.fields
        members: JsonObject = {"properties": {f.name: self._field(f, is_input) for f in fields}}
        if is_input:
            members["additionalProperties"] = False
        elif required := [field.name for field in fields if not field.has_presence]:
            members["required"] = required
        choices = [[f.name for f in one.fields] for one in descriptor.oneofs if len(one.fields) > 1]
        if choices:
            members["description"] = " ".join(
                f"At most one of {', '.join(names)} is set." for names in choices
            )
        return members

    def _field(self, field: proto_json.AnyDescriptor, is_input: bool) -> JsonObject:
        if proto_json.is_map(field):
            values = self._item(field.message_type.fields_by_name["value"], is_input)
            return {"type": "object", "additionalProperties": values}
        item = self._item(field, is_input)
        if not field.is_repeated:
            return item
        return {"type": "array", "items": item} | (
            {"maxItems": proto_json.LIST_ITEMS_MAX} if is_input else {}
        )

    def _item(self, field: proto_json.AnyDescriptor, is_input: bool) -> JsonObject:
        if field.message_type is not None:
            if field.message_type.full_name == proto_json.FIELD_MASK:
                return {"type": "string", "description": "Field names, separated by commas."}
            return self.message(field.message_type, is_input=is_input)
        if field.enum_type is not None:
            name = _schema_name(field.enum_type)
            self.by_name[name] = {
                "type": "string",
                "enum": [*proto_json.enum_names(field.enum_type).values()],
            }
            return schema_reference(name)
        if field.cpp_type in proto_json.INTEGER_RANGES:
            return integer_schema(*proto_json.INTEGER_RANGES[field.cpp_type])
        if field.cpp_type in proto_json.FLOATS:
            return {"anyOf": [{"type": "number"}, {"enum": ["NaN", "Infinity", "-Infinity"]}]}
        if field.type == FieldDescriptor.TYPE_BYTES:
            return BASE64
        return {"type": "boolean" if field.type == FieldDescriptor.TYPE_BOOL else "string"}


def _schema_name(descriptor: proto_json.AnyDescriptor) -> str:
    return str(descriptor.full_name).removeprefix("quorumq.v1.")
