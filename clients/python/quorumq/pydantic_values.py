"""Writes values as JSON and validates bodies, with Pydantic.

Pydantic does not promise to read what it writes. A `SecretStr` is written as asterisks, and a
field with a `serialization_alias` is read as its default. Serializers and validators are arbitrary
code, so no inspection of a class can find every such loss. Each value is therefore decoded as a
handler would decode it, and is refused unless the result is equal.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from collections import defaultdict, deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime
from functools import lru_cache
from types import NoneType
from typing import Any, Union

from pydantic import BaseModel, EmailStr, PydanticUserError, TypeAdapter, ValidationError
from pydantic_core import PydanticSerializationError, from_json, to_json

from quorumq.arguments import ArgumentTypeError
from quorumq.body_types import Decoder, alternatives, text_of
from quorumq.consumed import cut_reason
from quorumq.errors import InvalidBody

_SCALARS = frozenset((str, int, float, bool, NoneType))
_COLLECTIONS = (list, tuple, set, frozenset, deque)

_PROBLEMS_SHOWN = 10
# Pydantic lists either all problems or none, and a body can have one for every two bytes.
_PROBLEMS_LISTED_MAX = 1_000
_NAME_CHARACTERS_MAX = 60

_Path = tuple[object, ...]


class _Changed(Exception):
    """A value is not equal to what its JSON decodes to."""


def encode_json(value: object) -> bytes:
    """Raises TypeError unless the result decodes to an equal value."""
    try:
        with suppress(_Changed):
            return _checked_json(value, round_trip=False)
        # This option comes second because it omits computed fields, which consumers may need.
        return _checked_json(value, round_trip=True)
    except PydanticSerializationError as error:
        text = f"value must be bytes, str, None or convertible to JSON: {error}"
    except _Changed as error:
        text = (
            f"value would not reach a handler unchanged ({error}); correct its type,"
            " or serialize it yourself and send the text"
        )
    raise ArgumentTypeError(cut_reason(text))


def validating_decoder(annotation: Any) -> Decoder:
    """Implements `decoder_for` for the annotations that need Pydantic."""
    try:
        adapter = TypeAdapter(annotation)
    except PydanticUserError as error:
        raise ArgumentTypeError(f"cannot decode {annotation}: {error.message}") from None
    form = _body_form(annotation)

    def decode(body: bytes | None) -> object:
        try:
            if body is None or form is bytes:
                return adapter.validate_python(body)
            if form is str:
                # A strict enum accepts a string only from JSON.
                return _validate(adapter, to_json(text_of(body)))
            return _validate(adapter, body.removeprefix(BOM_UTF8))
        except ValidationError as error:
            problems = _describe("body", error)
        raise InvalidBody(problems)

    return decode


def _body_form(annotation: Any) -> type:
    """Returns `bytes` or `str` if the annotation's values are sent as such, and else `object`."""
    kinds = [one for one in alternatives(annotation) if one is not NoneType]
    forms = set(map(_form_of, kinds))
    is_any_json = all(one in kinds for one in (str, int, float, bool, list, dict))
    if len(forms) > 1 and not is_any_json:
        raise ArgumentTypeError(
            f"cannot decode {annotation}: a body does not say whether it is bytes, text or JSON,"
            " so annotate only one of them, or `Any` for all JSON"
        )
    return forms.pop() if len(forms) == 1 else object


def _form_of(kind: Any) -> type:
    if kind is EmailStr:  # Its values are plain strings.
        return str
    return next((base for base in (bytes, str) if base in getattr(kind, "__mro__", ())), object)


def _write(value: object, *, round_trip: bool) -> bytes:
    # A bare NaN is not JSON.
    return to_json(value, by_alias=True, inf_nan_mode="strings", round_trip=round_trip)


def _validate(adapter: TypeAdapter[Any], document: bytes) -> object:
    # A field that has only a `validation_alias` is written under its name.
    return adapter.validate_json(document, by_alias=True, by_name=True)


def _checked_json(value: object, *, round_trip: bool) -> bytes:
    body = _write(value, round_trip=round_trip)
    if (adapter := _adapter_of_value(value)) is not None:
        _check(value, adapter, body)
    elif not _is_plain_data(value, body):
        # The handler's annotation is unknown, so each part is decoded as its own type.
        for annotation, parts in _typed_parts(value).items():
            _check(parts, _adapter_of_list(annotation), _write(parts, round_trip=round_trip))
    return body


def _adapter_of_value(value: object) -> TypeAdapter[Any] | None:
    """Also knows a list of one class, which is common and would otherwise be written twice."""
    kind: type = type(value)
    if not isinstance(value, list):
        return _adapter_of_class(kind)
    kinds = list(set(map(type, value)))
    return _adapter_of_list(kinds[0]) if len(kinds) == 1 and _adapter_of_class(kinds[0]) else None


def _is_plain_data(value: object, body: bytes) -> bool:
    try:
        return bool(from_json(body) == value)
    except ValueError as error:  # The parser limits nesting and digits.
        raise _Changed(error) from None


def _typed_parts(value: object) -> dict[Any, list[object]]:
    """Returns, by their types, the contents of collections that JSON has no type for."""
    found: dict[Any, list[object]] = defaultdict(list)
    pending = [value]
    for part in pending:
        kind: type = type(part)
        if kind in _SCALARS:
            continue
        if isinstance(part, dict):
            pending += part.values()
            if key_types := _non_text_keys(part):
                found[dict[key_types, None]].append(dict.fromkeys(part))  # type: ignore[valid-type]
        elif isinstance(part, _COLLECTIONS):
            pending += part
        elif _adapter_of_class(kind) is not None:
            found[kind].append(part)
        elif is_dataclass(part):
            pending += _contents(part).values()
        else:  # such as a subclass of datetime
            found[next(filter(_adapter_of_class, kind.__mro__))].append(part)
    return found


def _non_text_keys(mapping: Iterable[object]) -> Any:
    """Returns the union of the keys' types, or None if JSON keeps all keys as they are."""
    kinds = {type(key) for key in mapping if not isinstance(key, str)}
    if not kinds:
        return None
    if any(isinstance(key, str) for key in mapping):
        kinds.add(str)
    return Union[*sorted(kinds, key=str)]


@lru_cache(maxsize=1024)
def _adapter_of_class(kind: type) -> TypeAdapter[Any] | None:
    """Returns None if the class does not tell how to decode its instances."""
    if issubclass(kind, (dict, *_COLLECTIONS)):
        return None
    try:
        adapter: TypeAdapter[Any] = TypeAdapter(kind)
        adapter.rebuild()
    except PydanticUserError, NameError:
        return None
    return adapter


@lru_cache(maxsize=1024)
def _adapter_of_list(annotation: Any) -> TypeAdapter[Any]:
    try:
        return TypeAdapter(list[annotation])
    except PydanticUserError:
        raise _Changed(f"{annotation} cannot be decoded") from None


def _check(value: object, adapter: TypeAdapter[Any], document: bytes) -> None:
    try:
        decoded = _validate(adapter, document)
    except ValidationError as error:
        raise _Changed(_describe(_name_of(value), error)) from None
    if (path := _difference(value, decoded)) is not None:
        raise _Changed(f"{_dotted(_name_of(value), path)}: decodes to another value")


def _name_of(value: object) -> str:
    return f"[{_name_of(value[0])}]" if isinstance(value, list) else type(value).__name__


def _difference(sent: Any, decoded: Any) -> _Path | None:
    """Returns the path to the first difference, or None if there is none.

    `==` alone would find one in a NaN, in a dataclass with `eq=False`, and in a time within the
    hour that repeats when daylight saving time ends.
    """
    if sent == decoded:
        return None
    if isinstance(sent, datetime) and isinstance(decoded, datetime):
        is_same = sent.tzinfo and decoded.tzinfo and sent.astimezone(UTC) == decoded.astimezone(UTC)
        return None if is_same else ()
    if sent != sent and decoded != decoded:
        return None
    sent_parts, decoded_parts = _contents(sent), _contents(decoded)
    if type(sent) is not type(decoded) or not sent_parts:
        return ()
    if sent_parts.keys() != decoded_parts.keys():
        return ()
    for name, part in sent_parts.items():
        if (path := _difference(part, decoded_parts[name])) is not None:
            return (name, *path)
    return None


def _contents(value: Any) -> dict[Any, object]:
    if isinstance(value, BaseModel):
        return {**dict(value), **(value.__pydantic_private__ or {})}
    if is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in fields(value)}
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


def _describe(root: str, error: ValidationError) -> str:
    """Replaces Pydantic's own message, which has no limit and quotes the body."""
    count = error.error_count()
    if count > _PROBLEMS_LISTED_MAX:
        return f"{root}: {count} problems"
    problems = error.errors(include_url=False, include_context=False, include_input=False)
    texts = [f"{_dotted(root, one['loc'])}: {one['msg']}" for one in problems[:_PROBLEMS_SHOWN]]
    if count > _PROBLEMS_SHOWN:
        texts.append(f"and {count - _PROBLEMS_SHOWN} more problems")
    return cut_reason("; ".join(texts))


def _dotted(root: str, path: _Path) -> str:
    return ".".join(str(name)[:_NAME_CHARACTERS_MAX] for name in (root, *path))
