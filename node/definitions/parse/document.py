"""Parses YAML or JSON into values with line numbers, and converts them to protobuf fields.

A scalar is interpreted by the field that it is for, so a queue can be named `no` or `007`.
`parse` returns the root as a `Value`, and `Fields` reads a mapping into a message. For an export,
`written` turns a message into a `Document`, and `dump` turns that into YAML.
"""

from __future__ import annotations

import codecs
import difflib
import json
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import yaml
from google.protobuf.message import Message

from node.base.config.field_values import field_value
from node.base.field_text import enum_name
from node.base.rpc.errors import RequestRefused
from node.definitions.parse.limits import LOCAL_FILE, Limits, check_yaml
from node.definitions.rabbitmq.definitions import FILE_BYTES_MAX
from node.protocols.rabbitmq_json.items import InvalidDefinitions

Document = dict[str, Any]

_WARNINGS_MAX = 1_000
_STEP_LENGTH_MAX = 100  # Errors abbreviate longer names.
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
# The first alternative skips an escaped backslash, which must not be taken to begin an escape.
_SURROGATE_PAIR = re.compile(rb"\\\\|(\\ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2})", re.IGNORECASE)
_JSON_NUMBER = re.compile(r"-?(0|[1-9][0-9]{0,30})(\.[0-9]+)?([eE][-+]?[0-9]+)?")
# PyYAML implements YAML 1.1, in which some of these are text.
_YAML_1_2_NUMBER = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?|0o[0-7]+")
_BOOLEANS = ("true", "True", "TRUE", "false", "False", "FALSE")
_RESOLVER: Any = yaml.resolver.Resolver()
_TIME_UNITS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000}
_SIZE_UNITS = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10}


class Value:
    """A node of the file. Its methods raise InvalidDefinitions, which names the line and path.

    All values of a file share one list of `warnings`.
    """

    __slots__ = ("_node", "_parent", "_step", "warnings")

    def __init__(self, node: Any, parent: Value | None = None, step: str = "") -> None:
        self._node = node
        self._parent = parent
        self._step = step  # from the parent, such as `[3]` or `.name`
        self.warnings: list[str] = [] if parent is None else parent.warnings

    def _child(self, node: Any, step: str = "") -> Value:
        return Value(node, self, step[:_STEP_LENGTH_MAX])

    @property
    def _path(self) -> str:
        return "" if self._parent is None else (self._parent._path + self._step).removeprefix(".")

    @property
    def line(self) -> int:
        return int(self._node.start_mark.line) + 1

    @property
    def is_null(self) -> bool:
        return str(self._node.tag).endswith(":null")

    @property
    def is_blank(self) -> bool:
        """Whether nothing follows the colon, as in `routing_key: #`."""
        return self.is_null and not self._node.value

    @property
    def is_mapping(self) -> bool:
        return isinstance(self._node, yaml.MappingNode)

    def error(self, text: str) -> InvalidDefinitions:
        return InvalidDefinitions(f"line {self.line}: {self._path or 'the file'}: {text}")

    @contextmanager
    def blamed(self, *kinds: type[Exception]) -> Iterator[None]:
        """Reports a validation error from within the block at this value's line."""
        kinds = (ValueError, *kinds)
        try:
            yield
        except RequestRefused as refused:
            raise self.error(refused.error.message.removeprefix("config.")) from None
        except kinds as error:
            raise self.error(str(error)) from None

    def text(self) -> str:
        if not isinstance(self._node, yaml.ScalarNode):
            raise self.error("must be a single value")
        if self.is_null:
            raise self.error("has no value; quote it if it begins with # or is empty")
        return str(self._node.value)

    def items(self) -> list[Value]:
        if self.is_null:
            return []
        if not isinstance(self._node, yaml.SequenceNode):
            raise self.error("must be a list")
        return [self._child(node, f"[{at}]") for at, node in enumerate(self._node.value)]

    def one_or_more(self) -> list[Value]:
        return self.items() if isinstance(self._node, yaml.SequenceNode) else [self]

    def entries(self) -> dict[str, Value]:
        """Returns the entries of a mapping, including those that `<<` merges into it."""
        if self.is_null:
            return {}
        if not self.is_mapping:
            raise self.error("must be a mapping of names to values")
        merged: dict[str, Value] = {}
        own: dict[str, Value] = {}
        for key, node in self._node.value:
            name = self._child(key).text()
            if key.tag.endswith(":merge"):
                for source in self._child(node).one_or_more():
                    merged = source.entries() | merged
            elif name in own:
                raise self._child(key).error(f"{name} is given twice")
            else:
                own[name] = self._child(node, f".{name}")
        return merged | own

    def plain(self) -> Any:
        """Returns a value of any form. As in JSON, unquoted numbers and booleans have a type."""
        if self.is_mapping:
            return {name: value.plain() for name, value in self.entries().items()}
        if isinstance(self._node, yaml.SequenceNode):
            return [value.plain() for value in self.items()]
        if self.is_null:
            return None
        text = self.text()
        if not self._may_be_number_or_boolean():
            return text
        if text in _BOOLEANS or _JSON_NUMBER.fullmatch(text):
            return json.loads(text.lower())
        # `no`, `007` and `+49301234` are as likely to be meant as text.
        advice = "quote it, or write true, false or a plain decimal number"
        if len(self.warnings) < _WARNINGS_MAX:
            self.warnings.append(str(self.error(f"is read as text; {advice}")))
        return text

    def _may_be_number_or_boolean(self) -> bool:
        """Returns whether YAML 1.1 or 1.2 gives the scalar one of these types."""
        node = self._node
        if node.tag.endswith((":bool", ":int", ":float")):
            return True
        has_own_tag = node.tag != _RESOLVER.resolve(yaml.ScalarNode, node.value, (True, False))
        return not (node.style or has_own_tag) and bool(_YAML_1_2_NUMBER.fullmatch(node.value))


class Fields:
    """A mapping from which each known field is taken, so that the others can be refused."""

    def __init__(self, value: Value) -> None:
        self.value = value
        self._untaken = value.entries()
        self._known: list[str] = []  # The names that were asked for, to suggest after a typo.

    def take(self, name: str) -> Value | None:
        self._known.append(name)
        return self._untaken.pop(name, None)

    def require(self, name: str) -> Value:
        if (value := self.take(name)) is None:
            raise self.value.error(f"has no {name}")
        return value

    def text(self, name: str, default: str) -> str:
        value = self.take(name)
        return default if value is None else value.text()

    def choice(self, name: str, choices: tuple[str, ...]) -> str:
        """The first choice is the default."""
        value = self.take(name)
        if value is not None and value.text() not in choices:
            raise value.error(f"must be one of {', '.join(choices)}")
        return choices[0] if value is None else value.text()

    def entries(self, name: str) -> dict[str, Value]:
        value = self.take(name)
        return {} if value is None else value.entries()

    def table(self, name: str) -> Document:
        return {key: value.plain() for key, value in self.entries(name).items()}

    def fill(self, message: Message, without: Collection[str] = ()) -> None:
        """Sets the scalar fields of the message that are given. `null` clears one."""
        for field in message.DESCRIPTOR.fields:
            if field.name in without or not _is_scalar(field):
                continue
            if (value := self.take(field.name)) is None:
                continue
            if value.is_null and not value.is_blank:
                message.ClearField(field.name)
                continue
            with value.blamed():
                setattr(message, field.name, field_value(field, value.text()))

    def fill_from(self, name: str, message: Message) -> None:
        if (value := self.take(name)) is not None:
            inner = Fields(value)
            inner.fill(message)
            inner.finish()

    def finish(self) -> None:
        """Raises InvalidDefinitions if any field has not been taken."""
        for name, value in self._untaken.items():
            similar = difflib.get_close_matches(name[:_STEP_LENGTH_MAX], self._known, n=1)
            known = ", ".join(dict.fromkeys(self._known))  # A field can be asked for repeatedly.
            hint = f"did you mean {similar[0]}?" if similar else f"use {known}"
            raise value.error(f"is unknown; {hint}")


def written(
    message: Message, base: Message | None = None, without: Collection[str] = ()
) -> Document:
    """Returns the fields with which `Fields.fill` turns `base` into the message."""
    new = dict(message.ListFields())
    old = {} if base is None else dict(base.ListFields())
    document: Document = {}
    for field in sorted(new | old, key=lambda one: one.number):
        if field.name in without or not _is_scalar(field) or new.get(field) == old.get(field):
            continue
        is_cleared = field.has_presence and field not in new
        document[field.name] = None if is_cleared else _shown(field, getattr(message, field.name))
    return document


def _is_scalar(field: Any) -> bool:
    return field.type not in (field.TYPE_MESSAGE, field.TYPE_BYTES) and not field.is_repeated


def _shown(field: Any, value: Any) -> object:
    """Returns an enum's name, or a size or duration in the largest unit that divides it."""
    if field.enum_type is not None:
        return enum_name(field.enum_type, value).lower().replace("_", "-")
    words = field.name.split("_")
    units: dict[str, int] = {}
    if "bytes" in words:
        units = _SIZE_UNITS
    elif "ms" in words:
        units = _TIME_UNITS
    for unit, size in units.items():
        if value and value % size == 0:
            return f"{value // size}{unit}"
    return value


def parse(data: bytes, limits: Limits = LOCAL_FILE) -> Value:
    """Returns the root value. Errors never quote the file, which may hold a secret by mistake."""
    if len(data) > FILE_BYTES_MAX:
        raise InvalidDefinitions(f"the file is larger than {FILE_BYTES_MAX >> 20} MiB")
    # YAML lacks JSON's escapes for characters such as emoji.
    if data.removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"{"):
        data = _SURROGATE_PAIR.sub(_unescaped_pair, data)
    try:
        check_yaml(yaml.parse(data, _LOADER), limits)
        roots = [Value(node) for node in yaml.compose_all(data, _LOADER)]
    except yaml.MarkedYAMLError as error:
        raise _syntax_error(error, data) from None
    except yaml.reader.ReaderError as error:
        line_number = data.count(b"\n", 0, error.position) + 1
        problem = f"{error.reason}; save the file as UTF-8 text"
        raise InvalidDefinitions(f"line {line_number}: {problem}") from None
    roots = [root for root in roots if not root.is_null]
    if not roots:
        raise InvalidDefinitions("the file is empty")
    if len(roots) > 1:
        raise roots[1].error("has a second document; join the two")
    return roots[0]


def _unescaped_pair(match: re.Match[bytes]) -> bytes:
    pair = match[1]
    return str(json.loads(b'"%b"' % pair)).encode() if pair else match[0]


def _syntax_error(error: Any, data: bytes) -> InvalidDefinitions:
    mark = error.problem_mark
    line = b"".join(data.splitlines()[mark.line : mark.line + 1])  # It is empty past the last line.
    hint = "; indent with spaces, not tabs" if line.lstrip(b" ").startswith(b"\t") else ""
    problem = ", ".join(filter(None, (error.context, error.problem)))
    location = f"line {mark.line + 1}, column {mark.column + 1}"
    return InvalidDefinitions(f"{location}: {problem}{hint}")


def dump(document: Document) -> str:
    def represent_text(dumper: Any, value: str) -> Any:
        style = "'" if _YAML_1_2_NUMBER.fullmatch(value) else None
        return dumper.represent_scalar("tag:yaml.org,2002:str", value, style)

    # Representers belong to a class, so a subclass keeps this one from affecting other code.
    base = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
    dumper: Any = type("Dumper", (base,), {})
    dumper.add_representer(str, represent_text)
    options = {"Dumper": dumper, "sort_keys": False, "allow_unicode": True, "width": 1 << 20}
    return "\n".join(yaml.dump({name: items}, **options) for name, items in document.items())
