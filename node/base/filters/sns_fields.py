"""Finds the fields in the attributes or the JSON body of a message, once for all the SNS filter
policies that ask for them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import orjson

from node.base.filters.json_body import DOCUMENT_BYTES_MAX, is_quick_to_parse
from node.base.work.steps import Steps, pass_over, slices

_ROUNDED_MAX = 1e9
_ITEMS_PER_STEP = 1_000


class Values:
    """Holds distinct JSON scalars, by type, because Python considers `True` equal to 1."""

    __slots__ = ("literals", "numbers", "strings")

    def __init__(self) -> None:
        self.strings: dict[str, None] = {}
        self.numbers: dict[float, None] = {}
        self.literals: dict[bool | None, None] = {}

    def __len__(self) -> int:
        return len(self.strings) + len(self.numbers) + len(self.literals)

    def add_scalars(self, items: list[Any]) -> None:
        """Ignores arrays and objects."""
        for item in items:
            kind = type(item)
            if kind is str:
                self.strings[item] = None
            elif kind is int:
                self.numbers[item] = None
            elif kind is float:
                self.numbers[rounded(item)] = None
            elif kind is bool or item is None:
                self.literals[item] = None


class Field:
    """Holds everything at one path of a document, whichever arrays it is in.

    As in SNS, the key `a.b` names the same field as `b` within `a`.
    """

    __slots__ = ("_children", "_members", "values")

    def __init__(self, values: Values, members: dict[str, list[Any]]) -> None:
        self.values = values
        self._members = members
        self._children: dict[str, Field] = {}  # The members that a policy has asked for.

    @property
    def has_members(self) -> bool:
        return bool(self._members)

    def find(self, path: Iterable[str]) -> Steps[Values]:
        field = self
        for word in path:
            if word not in field._members:
                return Values()
            if word not in field._children:
                field._children[word] = yield from _field_of(field._members[word])
            field = field._children[word]
        return field.values


class FilteredMessage:
    """`attributes` maps each name to its SNS data type and its value. Neither they nor the body
    are parsed until a policy needs them."""

    def __init__(self, attributes: Mapping[str, tuple[str, str | bytes]], body: str | bytes):
        self._attributes = attributes
        self._body = body
        self._attribute_fields: Field | None = None
        self._body_fields: Field | None = None

    def attribute_fields(self) -> Steps[Field]:
        if self._attribute_fields is None:
            document = {}
            for name, (data_type, value) in self._attributes.items():
                if (parsed := (yield from _attribute_value(data_type, value))) != []:
                    document[name] = parsed
                yield
            self._attribute_fields = yield from _field_of([document])
        return self._attribute_fields

    def body_fields(self) -> Steps[Field]:
        """A body that is not a JSON object has no fields."""
        if self._body_fields is None:
            document = yield from _parsed(self._body)
            self._body_fields = yield from _field_of([document] if type(document) is dict else [])
        return self._body_fields


def rounded(number: float) -> float:
    """Keeps five decimal places, as SNS does. `round` would take several times as long."""
    return (number * 1e5 + 0.5) // 1 / 1e5 if -_ROUNDED_MAX < number < _ROUNDED_MAX else number


def _attribute_value(data_type: str, value: str | bytes) -> Steps[object]:
    """Returns the JSON value of an attribute, or an empty array if policies ignore it."""
    if isinstance(value, bytes):
        return []
    if data_type == "String.Array":
        return (yield from _parsed(value))
    if not data_type.startswith("Number"):
        return value
    try:
        number = float(value)
    except ValueError:
        return []
    return number if math.isfinite(number) else []


def _parsed(text: str | bytes) -> Steps[object]:
    """Returns an empty array in place of a text that is too long or is not JSON."""
    if len(text) > DOCUMENT_BYTES_MAX:
        return []
    data = text.encode(errors="replace") if isinstance(text, str) else text
    if not is_quick_to_parse(data):
        return []
    try:
        document = orjson.loads(text)
    except orjson.JSONDecodeError:
        document = []
    yield from pass_over(len(text))
    return document


def _field_of(items: list[Any]) -> Steps[Field]:
    """Merges JSON values into one field. The members of objects stay unexamined."""
    values = Values()
    members: dict[str, list[Any]] = {}
    arrays = [items]
    while arrays:
        for some in slices(arrays.pop(), _ITEMS_PER_STEP):
            values.add_scalars(some)
            yield
            for item in some:
                if type(item) is list and item:
                    arrays.append(item)
                elif type(item) is dict and item:
                    yield from _add_members(members, item)
    return Field(values, members)


def _add_members(members: dict[str, list[Any]], document: dict[str, Any]) -> Steps[None]:
    for key, value in document.items():
        word, dot, rest = key.partition(".")
        members.setdefault(word, []).append({rest: value} if dot else value)
        yield
