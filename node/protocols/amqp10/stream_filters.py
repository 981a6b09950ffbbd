"""Reads the filters of a link that consumes a stream queue.

A filter that is unknown or invalid is not applied. The client learns this from the node's attach,
which lists the applied ones.

SQL and property filters become *tests*: predicates that a message must all pass.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from uuid import UUID

from node.api.queues import streams
from node.api.queues.streams import StartKind, StreamOptions, StreamStart, ValueFilter
from node.base.filters.selector import SelectorError, Values, amqp_sql
from node.base.filters.selector.amqp_sql import are_equal, binary_text, compile_sql
from node.protocols.amqp10.codec import Described, Symbol, Timestamp
from node.protocols.amqp10.errors import Amqp10Error, Condition, DecodeError
from node.protocols.amqp10.messages import outgoing
from node.protocols.amqp10.sections import Message, parse_message
from quorumq.v1.records_pb2 import Record

FIELDS_MAX = 16  # of one property filter

_OFFSET = "rabbitmq:stream-offset-spec"
_VALUES = "rabbitmq:stream-filter"
_UNFILTERED = "rabbitmq:stream-match-unfiltered"
_SQL = "amqp:sql-filter"
_PROPERTIES = "amqp:properties-filter"
_APPLICATION = "amqp:application-properties-filter"
_DESCRIPTORS: dict[int | str, str] = {
    **{0x120: _SQL, 0x173: _PROPERTIES, 0x174: _APPLICATION},
    **{name: name for name in (_OFFSET, _VALUES, _UNFILTERED, _SQL, _PROPERTIES, _APPLICATION)},
}
# Tests look up `p.NAME` for a standard property, and `a.NAME` for an application property.
_FIELDS = {name.replace("_", "-"): f"p.{name}" for name in amqp_sql.PROPERTY_FIELDS}
_HAS = "has"  # `has.NAME` tells whether an application property exists, even if it is null.
_DEFAULT_PRIORITY = 4

_Test = Callable[[Values], bool]


class StreamFilters:
    """Applies the first filter of each kind. `applied` is the filter set for the node's attach."""

    def __init__(self, wanted: Mapping[str, Any]) -> None:
        self.applied: dict[str, Any] = {}
        self._start = StreamStart()
        self._value_filter: ValueFilter | None = None
        self._matches_unfiltered = False
        self._tests: list[_Test] = []
        seen = set[str]()
        for name, given in wanted.items():
            descriptor, value = _with_descriptor(name, given)
            kind = _kind_of(descriptor)
            if kind is not None and kind not in seen:
                seen.add(kind)
                with suppress(ValueError, SelectorError):
                    self._apply_filter(kind, value)
                    self.applied[name] = Described(descriptor, value)

    def options(self, queue: str, wall_ms: Callable[[], int]) -> StreamOptions:
        value_filter = self._value_filter
        if value_filter is not None:
            value_filter = value_filter._replace(matches_unfiltered=self._matches_unfiltered)
        condition = partial(self._selects, queue, wall_ms) if self._tests else None
        return StreamOptions(self._start, value_filter, condition)

    def _selects(self, queue: str, wall_ms: Callable[[], int], record: Record) -> bool:
        """Returns whether the record passes all tests."""
        values = _values_of(queue, wall_ms, record)
        return all(test(values) for test in self._tests)

    def _apply_filter(self, kind: str, value: Any) -> None:
        """Raises ValueError or SelectorError if the filter is to be ignored."""
        if kind == _OFFSET:
            self._start = _start(value)
        elif kind == _VALUES and isinstance(value, str | list):
            self._value_filter = streams.value_filter(value, matches_unfiltered=False)
        elif kind == _UNFILTERED and isinstance(value, bool):
            self._matches_unfiltered = value
        elif kind == _SQL and isinstance(value, str):
            self._tests.append(compile_sql(value).selects)
        elif kind in (_PROPERTIES, _APPLICATION) and isinstance(value, dict):
            if not 0 < len(value) <= FIELDS_MAX:
                raise ValueError(f"it must have 1 to {FIELDS_MAX} fields")
            self._tests += [_field_test(kind, *field) for field in value.items()]
        else:
            raise ValueError("it has the wrong type")


def stream_filter_kinds(filters: Mapping[str, Any]) -> list[str]:
    """Returns the descriptors of those filters that only the consumers of streams use."""
    kinds = {_kind_of(_with_descriptor(name, given).descriptor) for name, given in filters.items()}
    return sorted(filter(None, kinds))


def _kind_of(descriptor: object) -> str | None:
    return _DESCRIPTORS.get(descriptor) if isinstance(descriptor, int | str) else None


def _with_descriptor(name: str, given: object) -> Described:
    """Early clients of RabbitMQ left out the descriptor."""
    return given if isinstance(given, Described) else Described(Symbol(name), given)


def _start(value: object) -> StreamStart:
    if isinstance(value, Timestamp):
        return StreamStart(StartKind.TIME_MS, value)
    if isinstance(value, int) and not isinstance(value, bool) and value >= 0:
        return StreamStart(StartKind.OFFSET, value)
    if not isinstance(value, str):
        raise ValueError("it names no offset")
    if (start := streams.parse_start(value)) is None:  # RabbitMQ does not ignore this either.
        text = f"{_OFFSET} must be first, last, next, an age such as 7D, a number or a timestamp"
        raise Amqp10Error(Condition.INVALID_FIELD, text)
    return start


def _field_test(kind: str, field: object, reference: object) -> _Test:
    """Compares a field with `reference`. Null asks whether an application property exists."""
    if not isinstance(field, str) or (kind == _PROPERTIES and field not in _FIELDS):
        raise ValueError("there is no such field")
    if reference is None and kind == _APPLICATION:
        return lambda values: values[f"{_HAS}.{field}"] is True
    name = _FIELDS[field] if kind == _PROPERTIES else f"a.{field}"
    matches = _matcher(reference)
    return lambda values: matches(values[name])


def _matcher(reference: object) -> Callable[[object], bool]:
    """A string may begin with `&p:` for a prefix, `&s:` for a suffix, or `&&` for one `&`."""
    if not isinstance(reference, str) or isinstance(reference, Symbol) or reference[:1] != "&":
        # Without a modifier, the value must be equal.
        if (wanted := _comparable(reference)) is None:
            raise ValueError("it is not a simple value")
        return partial(are_equal, wanted)
    if reference.startswith("&&"):
        return partial(are_equal, reference[1:])
    test = {"&p:": str.startswith, "&s:": str.endswith}.get(reference[:3])
    if test is None:
        raise ValueError("its modifier is unknown")
    affix = reference[3:]
    return lambda value: isinstance(value, str) and test(value, affix)


def _values_of(queue: str, wall_ms: Callable[[], int], record: Record) -> Values:
    """Reads the message as the consumer would get it, whichever protocol has published it."""
    payload = outgoing(record, queue=queue)
    try:
        message = parse_message(payload)
    except DecodeError:  # A record can have more headers than a client may send.
        message = Message()
    return Values(partial(_lookup, message, wall_ms))


def _lookup(message: Message, wall_ms: Callable[[], int], name: str) -> object:
    if name == amqp_sql.NOW_MS:
        return wall_ms()
    if name == amqp_sql.PRIORITY:
        priority = message.header.priority
        return _DEFAULT_PRIORITY if priority is None else int(priority)
    section, _, field = name.partition(".")
    if section == _HAS:
        return field in message.application_properties
    if section == "p":
        return _comparable(getattr(message.properties, field))
    return _comparable(message.application_properties.get(field))


def _comparable(value: Any) -> object:
    """Drops the AMQP type of a simple value, and returns None for any other."""
    if isinstance(value, UUID):
        value = value.bytes
    if isinstance(value, bytes):
        return binary_text(value)
    for kind in (bool, int, float, str):
        if isinstance(value, kind):
            return kind(value)
    return None
