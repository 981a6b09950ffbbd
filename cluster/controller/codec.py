"""Serializes the catalog's commands, replies and rows; see catalog.proto.

Each dataclass has a protobuf message with the same name and fields, so one generic mapping serves
all. It is computed once per class, and asserts that the fields match. A field that is absent on the
wire gets its protobuf zero value, which also means "absent" in the dataclasses.
"""

from __future__ import annotations

import types
from collections.abc import Sequence
from dataclasses import fields, is_dataclass
from enum import IntEnum
from typing import Any, get_args, get_origin, get_type_hints

from google.protobuf.message import DecodeError, Message

from cluster.calls import PeerMethod
from cluster.controller import commands as c
from cluster.controller import model as m
from cluster.v1 import catalog_pb2 as pb

_Plan = list[tuple[str, str, Any]]  # (field, how, type); how: plain, enum, one, list, rows, any

_BASES = (c.CatalogCommand, c.CatalogReply, m.GroupOwner)  # only their subclasses are stored


class Codec:
    """Converts the cluster's own dataclasses and those of any extensions.

    Each argument pairs a module of dataclasses with the module of their protobuf messages.
    """

    def __init__(self, *modules: tuple[types.ModuleType, types.ModuleType]) -> None:
        self._messages: dict[Any, type[Message]] = {
            cls: getattr(stored, name)
            for ours, stored in ((c, pb), (m, pb), *modules)
            for name, cls in vars(ours).items()
            if isinstance(cls, type) and is_dataclass(cls)
            if cls.__module__ == ours.__name__ and cls not in _BASES
        }
        self._classes = {cls.__name__: cls for cls in self._messages}
        assert len(self._classes) == len(self._messages), "two classes have one name"
        self._plans = {cls: self._plan(cls) for cls in self._messages}

    def encode_command(self, command: c.CatalogCommand, stamp: c.CatalogStamp | None) -> bytes:
        """`stamp` is None while a command travels to the controller leader, which sets it."""
        message = pb.CatalogCommand(kind=type(command).__name__, body=self._encode(command))
        if stamp is not None:
            self._write(message.stamp, stamp)
        return message.SerializeToString(deterministic=True)

    def decode_command(self, data: bytes) -> tuple[c.CatalogCommand, c.CatalogStamp | None]:
        """Raises ValueError if the command is malformed or of an unknown kind."""
        message = _parse(pb.CatalogCommand, data)
        command = self.decode(message.kind, message.body, c.CatalogCommand)
        if not message.HasField("stamp"):
            return command, None
        return command, self._read(c.CatalogStamp, message.stamp)

    def encode_reply(self, reply: c.CatalogReply) -> bytes:
        message = pb.CatalogReply(kind=type(reply).__name__, body=self._encode(reply))
        return message.SerializeToString(deterministic=True)

    def decode_reply(self, data: bytes) -> c.CatalogReply:
        """Raises ValueError if the reply is malformed or of an unknown kind."""
        message = _parse(pb.CatalogReply, data)
        reply: c.CatalogReply = self.decode(message.kind, message.body, c.CatalogReply)
        return reply

    def command_method(self, name: str) -> PeerMethod[c.CatalogCommand, c.CatalogReply]:
        """Returns a peer call that carries a catalog command and its reply."""
        return PeerMethod(
            name,
            lambda command: self.encode_command(command, None),
            lambda data: self.decode_command(data)[0],
            self.encode_reply,
            self.decode_reply,
        )

    def encode_segment(self, rows: Sequence[Any]) -> bytes:
        """Encodes one or more rows of the same table."""
        message = pb.CatalogSegment(kind=type(rows[0]).__name__, rows=map(self._encode, rows))
        return message.SerializeToString(deterministic=True)

    def decode_segment(self, data: bytes) -> list[Any]:
        """Raises ValueError if the segment is malformed or its rows are of an unknown kind."""
        message = _parse(pb.CatalogSegment, data)
        return [self.decode(message.kind, row, object) for row in message.rows]

    def message_of(self, row: Any) -> Any:
        """Returns the message that stores a row."""
        message = self._messages[type(row)]()
        self._write(message, row)
        return message

    def row_of(self, message: Message) -> Any:
        """Reverses `message_of`. Raises ValueError for an unknown value of an enum."""
        return self._read(self._classes[message.DESCRIPTOR.name], message)

    # --- the generic mapping ---------------------------------------------------------------------

    def _encode(self, value: Any) -> bytes:
        message: Message = self.message_of(value)
        return message.SerializeToString(deterministic=True)

    def decode(self, kind: str, data: bytes, base: type[Any]) -> Any:
        """Decodes the message of the class `kind`, a subclass of `base`. Raises ValueError."""
        cls = self._classes.get(kind)
        if cls is None or not issubclass(cls, base):
            raise ValueError(f"a {base.__name__} of an unknown kind: {kind[:100]!r}")
        return self._read(cls, _parse(self._messages[cls], data))

    def _plan(self, cls: type[Any]) -> _Plan:
        hints = get_type_hints(cls)
        plan: _Plan = []
        for field in fields(cls):
            hint = hints[field.name]
            if isinstance(hint, types.GenericAlias) or get_origin(hint) is tuple:
                (element, _) = get_args(hint)
                how = "rows" if element in self._messages else "list"
                plan.append((field.name, "any" if element in _BASES else how, element))
            elif hint in self._messages:
                plan.append((field.name, "one", hint))
            elif issubclass(hint, IntEnum):
                plan.append((field.name, "enum", hint))
            else:
                assert hint in (int, str, bytes, bool), f"{cls.__name__}.{field.name}: {hint}"
                plan.append((field.name, "plain", hint))
        stored = sorted(self._messages[cls].DESCRIPTOR.fields_by_name)
        assert stored == sorted(name for name, _, _ in plan), f"{cls.__name__}: proto has {stored}"
        return plan

    def _write(self, message: Any, value: Any) -> None:
        message.SetInParent()  # an empty submessage may be a row, so it must appear on the wire
        for name, how, _ in self._plans[type(value)]:
            part = getattr(value, name)
            if how == "plain":
                setattr(message, name, part)
            elif how == "list":
                getattr(message, name).extend(part)
            elif how == "rows":
                target = getattr(message, name)
                for row in part:
                    self._write(target.add(), row)
            elif how == "one":
                self._write(getattr(message, name), part)
            elif how == "any":
                for one in part:
                    getattr(message, name).add(kind=type(one).__name__, body=self._encode(one))
            else:
                setattr(message, name, part)

    def _read(self, cls: type[Any], message: Any) -> Any:
        parts: dict[str, Any] = {}
        for name, how, kind in self._plans[cls]:
            part = getattr(message, name)
            if how == "plain":
                parts[name] = part
            elif how == "list":
                parts[name] = tuple(part)
            elif how == "rows":
                parts[name] = tuple(self._read(kind, row) for row in part)
            elif how == "one":
                parts[name] = self._read(kind, part)
            elif how == "enum":
                parts[name] = kind(part)  # raises ValueError for an unknown value, as intended
            else:
                parts[name] = tuple(self.decode(one.kind, one.body, kind) for one in part)
        return cls(**parts)


def _parse[M: Message](message_type: type[M], data: bytes) -> M:
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        raise ValueError(f"not a {message_type.DESCRIPTOR.name}: {error}") from error


# The codec for the cluster's own types, which every node understands regardless of extensions.
CODEC = Codec()
