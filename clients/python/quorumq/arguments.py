"""Converts durations and produces TypeErrors that name the offending argument.

Most arguments end up in protobuf messages, whose own errors name neither field nor argument.
Comparing arguments with their annotations only after a call has failed keeps valid calls fast,
and keeps accepting whatever protobuf accepts, such as NumPy integers.
"""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing
from datetime import timedelta
from functools import wraps
from types import NoneType, UnionType
from typing import (
    Any,
    Literal,
    SupportsFloat,
    SupportsIndex,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
    overload,
)

from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED, PLACEMENT_SHARED

Duration = float | timedelta  # a number is in milliseconds


PLACEMENTS = {"dedicated": PLACEMENT_DEDICATED, "shared": PLACEMENT_SHARED}

_MILLISECOND = timedelta(milliseconds=1)
_DURATION = "a number of milliseconds or a timedelta"
_DUCK_TYPES: dict[object, Any] = {
    int: SupportsIndex,
    float: SupportsFloat,
    bool: SupportsIndex,
    Sequence: Collection,
}


class ArgumentTypeError(TypeError):
    """A TypeError that already names its argument."""


def wrong_type(name: str, expected: str, value: object) -> TypeError:
    """Returns the error for one argument. It omits the value, which may be large or private."""
    found = "None" if value is None else type(value).__name__
    hint = "; call .encode() on it" if found == "str" and expected.startswith("bytes") else ""
    return ArgumentTypeError(f"{name} must be {expected}, not {found}{hint}")


def seconds(name: str, duration: Duration) -> float:
    """Converts the argument `name` for use with the event loop's clock."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    try:
        return duration / 1000
    except TypeError:
        raise wrong_type(name, _DURATION, duration) from None


def deadline_after(name: str, duration: Duration) -> float:
    """Returns the event loop's time at which the time limit `name` ends."""
    duration_s = seconds(name, duration)
    if not duration_s > 0:
        raise ValueError(f"{name} must be positive, not {duration}")
    return asyncio.get_running_loop().time() + duration_s


@overload
def milliseconds(name: str, duration: Duration) -> int: ...
@overload
def milliseconds(name: str, duration: None) -> None: ...
def milliseconds(name: str, duration: Duration | None) -> int | None:
    """Converts the argument `name` for the wire. Rounds up, because 0 often means "no limit"."""
    if duration is None or type(duration) is int:
        return duration
    if isinstance(duration, timedelta):
        return -(-duration // _MILLISECOND)
    try:
        return math.ceil(duration)
    except TypeError:
        raise wrong_type(name, _DURATION, duration) from None
    except OverflowError, ValueError:
        raise ValueError(f"{name} must be finite, not {duration}") from None


def config_message[T](kind: Callable[..., T], settings: Mapping[str, Any]) -> T:
    """Builds a protobuf message from keyword arguments, converting durations and short names."""
    fields = {
        name: milliseconds(name, value) if name.endswith(("_ms", "_ms_max")) else value
        for name, value in settings.items()
    }
    if isinstance(placement := fields.get("placement"), str):
        fields["placement"] = placement_number(placement)
    if isinstance(key_hash := fields.get("key_hash"), str):
        fields["key_hash"] = "KEY_HASH_" + key_hash.upper().removeprefix("KEY_HASH_")
    for name, value in fields.items():
        try:
            kind(**{name: value})
        except TypeError:
            raise wrong_type(name, type(getattr(kind(), name)).__name__, value) from None
    return kind(**fields)


def placement_number(placement: str) -> int:
    """Converts "shared" or "dedicated", and also accepts the names of the enum."""
    if (number := PLACEMENTS.get(placement.removeprefix("PLACEMENT_").lower())) is None:
        raise ValueError(f"placement is one of {', '.join(PLACEMENTS)}, not {placement!r}")
    return number


def check_positive(name: str, value: int) -> None:
    """Checks a count that must be at least 1."""
    if type(value) is not int and not isinstance(value, SupportsIndex):
        raise wrong_type(name, "int", value)
    if value < 1:
        raise ValueError(f"{name} must be at least 1, not {value}")


def check_name(name: str, value: object) -> None:
    """Checks a string that is used only later. Like protobuf, it tolerates UTF-8 bytes."""
    if not isinstance(value, str | bytes):
        raise wrong_type(name, "str", value)


def check_not_text(name: str, value: object) -> None:
    """Rejects a string given for a list of strings, which would be split into characters."""
    if isinstance(value, str) and value:
        raise wrong_type(name, "a list of str", value)


def check_plain_function(name: str, value: object) -> None:
    """Rejects a callback that would never run because nothing awaits its result."""
    if value is not None and not callable(value):
        raise wrong_type(name, "a function", value)
    if inspect.iscoroutinefunction(value):
        raise ArgumentTypeError(f"{name} must be a plain function, not an async function")
    check_no_yield(name, value)


def check_no_yield(name: str, function: object) -> None:
    """Rejects a callback that would never run because nothing iterates over its result."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ArgumentTypeError(f"{name} must not contain `yield`: calling it would not run it")


def check_types(annotated: object, arguments: Mapping[str, object]) -> None:
    """Raises TypeError for the first argument that contradicts its annotation. This is slow."""
    for name, hint in get_type_hints(annotated).items():
        if name in arguments and not _matches(arguments[name], hint):
            raise wrong_type(name, _describe(hint), arguments[name]) from None


def names_arguments[F: Callable[..., Any]](function: F) -> F:
    """Replaces an anonymous type error of `function` with one that names the argument."""

    def explain(error: Exception, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not isinstance(error, ArgumentTypeError):
            positional = zip(inspect.getfullargspec(function).args, args, strict=False)
            check_types(function, dict(positional) | kwargs)

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except (TypeError, AttributeError) as error:
            explain(error, args, kwargs)
            raise

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        coroutine = function(*args, **kwargs)
        try:
            return await coroutine
        except (TypeError, AttributeError) as error:
            explain(error, args, kwargs)
            raise

    async def iterate(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        async with aclosing(function(*args, **kwargs)) as items:
            try:
                async for item in items:
                    yield item
            except (TypeError, AttributeError) as error:
                explain(error, args, kwargs)
                raise

    if inspect.isasyncgenfunction(function):
        return cast(F, wraps(function)(iterate))
    return cast(F, wraps(function)(call_async if inspect.iscoroutinefunction(function) else call))


def methods_name_arguments[T](cls: type[T]) -> type[T]:
    """Applies `names_arguments` to every public method of a class."""
    for name, member in list(vars(cls).items()):
        if inspect.isfunction(member) and not name.startswith("_"):
            setattr(cls, name, names_arguments(member))
    return cls


def _matches(value: Any, hint: Any) -> bool:
    origin, parts = get_origin(hint) or hint, get_args(hint)
    if origin in (Union, UnionType):
        return any(_matches(value, part) for part in parts)
    if origin is Literal:
        return isinstance(value, type(parts[0]))
    if not isinstance(origin, type):  # a protobuf enum
        return isinstance(value, int)
    if not isinstance(value, _DUCK_TYPES.get(origin, origin)):
        return False
    if origin is Sequence:
        return all(_matches(item, parts[0]) for item in value)
    if origin is Mapping:
        return all(all(map(_matches, item, parts)) for item in value.items())
    return origin is not tuple or all(map(_matches, value, parts))


def _describe(hint: Any) -> str:
    origin, parts = get_origin(hint) or hint, get_args(hint)
    if origin in (Union, UnionType):
        return " or ".join(map(_describe, parts))
    if origin is Literal:
        return " or ".join(map(repr, parts))
    if origin in (Sequence, Mapping, tuple):
        return f"{origin.__name__}[{', '.join(map(_describe, parts))}]"
    return "None" if origin is NoneType else getattr(origin, "__name__", "int")
