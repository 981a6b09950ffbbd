"""Parses requests of the Query protocol, and renders its responses.

A request is a URL-encoded form with dotted names, such as `Attribute.1.Name`. The response is XML,
or JSON of the same structure if the client asks for that.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from node.base.work.steps import STEP_BYTES, Steps, append_parts, pass_over, slices
from node.protocols.sqs.errors import SqsError, invalid, invalid_value, quoted
from node.protocols.sqs.shapes import REQUESTS, ListShape, MapShape, Parameters, Shape, Structure

_FIELDS_MAX = 2_000  # A batch of ten messages with ten attributes each has about 400.
_NAME_PARTS_MAX = 8
_INTEGER = re.compile(r"[+-]?[0-9]{1,18}")
_INDEX = re.compile(r"[0-9]{1,9}")
_VALUE = "."  # This key holds the value of a node, since no part of a name can equal it.

_DECLARATION = '<?xml version="1.0"?>'
_NAMESPACE = 'xmlns="http://queue.amazonaws.com/doc/2012-11-05/"'
# The elements that stand for the items of each list, and for the entries and keys of each map.
_LIST_ITEMS = {
    "Messages": "Message",
    "QueueUrls": "QueueUrl",
    "queueUrls": "QueueUrl",
    "Failed": "BatchResultErrorEntry",
    "Results": "ListMessageMoveTasksResultEntry",
}
_MAP_ENTRIES = {
    "Attributes": ("Attribute", "Name"),
    "MessageAttributes": ("MessageAttribute", "Name"),
    "Tags": ("Tag", "Key"),
}
_JSON_NAMES = {"Messages": "messages", "QueueUrls": "queueUrls"}

# The fields of a request as a tree, with one level for each part of their dotted names.
Fields = dict[str, Any]


def fields_of(*forms: bytes) -> Steps[Fields]:
    """Parses URL-encoded forms. The last value of a repeated name wins.

    For example, `Tag.1.Key=a` becomes `{"Tag": {"1": {"Key": {_VALUE: "a"}}}}`.
    """
    root: Fields = {}
    for form in forms:
        if form.count(b"&") >= _FIELDS_MAX:
            raise _malformed(f"The request has more than {_FIELDS_MAX} parameters.")
        for field in filter(None, form.split(b"&")):
            name, _, value = field.partition(b"=")
            node = root
            for part in (yield from _unquoted(name)).split(".", _NAME_PARTS_MAX):
                node = node.setdefault(part if part != _VALUE else "", {})
            node[_VALUE] = yield from _unquoted(value)
            if len(form) > STEP_BYTES:
                yield
    return root


def text_of(fields: Fields, name: str) -> str:
    text: str = fields.get(name, {}).get(_VALUE, "")
    return text


def operation_of(fields: Fields) -> str:
    action = text_of(fields, "Action")
    if not action:
        raise SqsError("MissingAction", "The request must contain the parameter Action.")
    if action not in REQUESTS:
        message = f"The action {quoted(action)} is not valid for this endpoint."
        raise SqsError("InvalidAction", message)
    return action


def parse(operation: str, fields: Fields) -> Parameters:
    return parse_structure(fields, REQUESTS[operation])


def _unquoted(data: bytes) -> Steps[str]:
    """Decodes a URL-encoded name or value, in steps if it is long."""
    parts = []
    at = 0
    try:
        while len(data) - at > STEP_BYTES:
            end = at + STEP_BYTES
            escape_at = data.find(b"%", end - 2, end)
            if escape_at > 0:  # An escape must not be split.
                end = escape_at
            parts.append(_unescaped(data[at:end]))
            at = end
            yield from pass_over(STEP_BYTES)
        return b"".join((*parts, _unescaped(data[at:]))).decode()
    except UnicodeError:
        raise _malformed("A parameter is not URL-encoded UTF-8.") from None


def _unescaped(data: bytes) -> bytes:
    data = data.replace(b"+", b" ")
    if b"%" not in data:
        return data
    # Each %XX becomes \xXX for Python's own codec. urllib loops in Python, which is much slower.
    escaped = data.replace(b"\\", b"\\\\").replace(b"%", b"\\x")
    return escaped.decode("unicode_escape").encode("latin-1")


def parse_structure(node: Fields, structure: Structure) -> Parameters:
    parameters = {}
    for name, shape in structure.items():
        # Clients that were generated from a model without the Query names use the JSON names.
        is_collection = isinstance(shape, ListShape | MapShape)
        query_name, _, item_name = getattr(shape, "query_name", name).partition(".")
        child = node.get(query_name) or node.get(name)
        if child and item_name:
            child = child.get(item_name, child)
        if child and (is_collection or _VALUE in child):
            parameters[name] = _value(child, shape, name)
    return parameters


def _value(node: Fields, shape: Shape, name: str) -> Any:
    if isinstance(shape, dict):
        return parse_structure(node, shape)
    if isinstance(shape, ListShape):
        return [_value(item, shape.item, name) for item in _items(node, name)]
    if isinstance(shape, MapShape):
        return _map(node, shape, name)
    text = node.get(_VALUE, "")
    if shape is str:
        return text
    if not _INTEGER.fullmatch(text):
        raise invalid_value(name, text, "Must be an integer.")
    return int(text)


def _map(node: Fields, shape: MapShape, name: str) -> dict[str, Any]:
    entries = {}
    for item in _items(node, name):
        key = item.get(shape.query_key, {}).get(_VALUE)
        if key is None:
            raise invalid(f"An entry of {name} has no {shape.query_key}.")
        if key in entries:
            raise invalid(f"The name '{quoted(key)}' is repeated in {name}.")
        entries[key] = _value(item.get(shape.query_value, {}), shape.value, name)
    return entries


def _items(node: Fields, name: str) -> list[Fields]:
    """Returns the items of a list in order. A single item needs no index."""
    if node == {_VALUE: ""}:
        return []
    indexes = [part for part in node if _INDEX.fullmatch(part)]
    if not indexes:
        return [node]
    if len(indexes) < len(node):
        raise _malformed(f"Some items of {name} have an index and others have none.")
    return [node[index] for index in sorted(indexes, key=int)]


def _malformed(message: str) -> SqsError:
    return SqsError("MalformedQueryString", message)


def render(operation: str, result: Parameters | None, request_id: str) -> Steps[bytearray]:
    body = bytearray(f"{_DECLARATION}<{operation}Response {_NAMESPACE}>".encode())
    if result:
        elements = _elements(f"{operation}Result", result, operation)
        yield from append_parts(body, map(str.encode, elements))
    elif result is not None:
        body += f"<{operation}Result/>".encode()
    body += f"<ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata>".encode()
    body += f"</{operation}Response>".encode()
    return body


def json_document(operation: str, result: Parameters | None, request_id: str) -> Parameters:
    """Returns the response to a request that accepts JSON. It is nested like the XML."""
    members = {} if result is None else {f"{operation}Result": _as_json("", result)}
    members["ResponseMetadata"] = {"RequestId": request_id}
    return {f"{operation}Response": members}


def _as_json(name: str, value: Any) -> Any:
    if isinstance(value, list):
        return [_as_json("", item) for item in value]
    if name in _MAP_ENTRIES:
        _, key_name = _MAP_ENTRIES[name]
        return [{key_name: key, "Value": item} for key, item in value.items()]
    if isinstance(value, dict):
        return {_JSON_NAMES.get(key, key): _as_json(key, item) for key, item in value.items()}
    return value


def error_members(error: SqsError) -> dict[str, str]:
    message = error.message
    if error.code == "QueueDoesNotExist":
        message = "The specified queue does not exist for this wsdl version."
    fault = "Sender" if error.is_sender_fault else "Receiver"
    return {"Type": fault, "Code": error.kind.query_code, "Message": message}


def render_error(error: SqsError, request_id: str) -> bytes:
    members = (f"<{name}>{xml_text(text)}</{name}>" for name, text in error_members(error).items())
    return (
        f"{_DECLARATION}<ErrorResponse {_NAMESPACE}><Error>{''.join(members)}<Detail/>"
        f"</Error><RequestId>{request_id}</RequestId></ErrorResponse>"
    ).encode()


def _elements(name: str, value: Any, operation: str) -> Iterator[str]:
    """Yields the XML of a member. Lists and maps are repeated elements without a wrapper."""
    if isinstance(value, list):
        item_name = f"{operation}ResultEntry" if name == "Successful" else _LIST_ITEMS[name]
        for item in value:
            yield from _elements(item_name, item, operation)
    elif name in _MAP_ENTRIES:
        entry_name, key_name = _MAP_ENTRIES[name]
        for key, item in value.items():
            yield from _elements(entry_name, {key_name: key, "Value": item}, operation)
    elif isinstance(value, dict):
        yield f"<{name}>"
        for member_name, member in value.items():
            yield from _elements(member_name, member, operation)
        yield f"</{name}>"
    elif not isinstance(value, str):
        yield f"<{name}>{str(value).lower()}</{name}>"
    elif len(value) <= STEP_BYTES:
        yield f"<{name}>{xml_text(value)}</{name}>"
    else:
        yield f"<{name}>"
        yield from map(xml_text, slices(value))
        yield f"</{name}>"


def xml_text(text: str) -> str:
    # An XML parser would turn a literal carriage return into a line feed.
    text = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return text.replace('"', "&quot;").replace("\r", "&#xD;")
