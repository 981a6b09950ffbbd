"""Calls a program's function with the arguments that its annotations ask for."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, get_type_hints

from quorumq.arguments import check_no_yield
from quorumq.body_types import alternatives
from quorumq.consumed import ConsumedRecord
from quorumq.handling import call_on_thread, finish
from quorumq.records import Record
from quorumq.values import Codec, decoder_for

_Argument = Callable[[ConsumedRecord], object]


class TypedHandler:
    """A handler of a `Runner`. The constructor raises TypeError for an unusable signature."""

    def __init__(self, function: Callable[..., object]) -> None:
        check_no_yield("handler", function)
        self._function = function
        self._is_async = inspect.iscoroutinefunction(function)
        self._arguments: dict[str, _Argument] = {}
        self._body: dict[str, Any] = {}  # the annotation of the body's parameter, if there is one
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        for name, parameter in signature.parameters.items():
            may_be_body = not self._body and parameter.kind is parameter.POSITIONAL_OR_KEYWORD
            try:
                annotation = _evaluate(parameter, function)
                kinds = list(alternatives(annotation))
            except Exception as error:  # An annotation is an arbitrary expression.
                if _is_optional(parameter) and not may_be_body:
                    continue
                raise TypeError(
                    f"{function!r} needs the annotation of {name} at run time: {error}"
                ) from error
            if kinds == [ConsumedRecord]:
                if not self._is_async:
                    raise TypeError(f"{name} must be a Record, because {function!r} is not async")
                self._arguments[name] = lambda record: record
            elif kinds == [Record]:
                self._arguments[name] = _plain_record
            elif may_be_body:
                self._body[name] = annotation
        try:
            signature.bind(**self._arguments, **self._body)
        except TypeError as error:
            raise TypeError(f"{function!r} can take only a body and a record: {error}") from None

    def use_codec(self, codec: Codec) -> None:
        """Must precede `bind`. Raises TypeError if the body's type cannot be decoded."""
        for name, annotation in self._body.items():
            self._arguments[name] = _body_argument(annotation, codec)

    def bind(self, record: ConsumedRecord) -> dict[str, object]:
        """Returns the arguments for a record. Raises InvalidBody."""
        return {name: argument(record) for name, argument in self._arguments.items()}

    async def call(self, arguments: dict[str, object]) -> object:
        """Returns the function's result. A plain function runs on a thread."""
        call = partial(self._function, **arguments)
        result = call() if self._is_async else await call_on_thread(call)
        # A decorator can hide an async function behind a plain one.
        return await finish(await result if inspect.isawaitable(result) else result)


def _evaluate(parameter: inspect.Parameter, function: Callable[..., object]) -> Any:
    """Evaluates a single annotation, because the others may use names that only type checkers
    import."""
    if parameter.annotation is parameter.empty:
        return bytes | None
    definition = _definition_of(function)
    hints = get_type_hints(
        SimpleNamespace(__annotations__={parameter.name: parameter.annotation}),
        getattr(definition, "__globals__", {}),
        {one.__name__: one for one in getattr(definition, "__type_params__", ())},
        include_extras=True,
    )
    return hints[parameter.name]


def _definition_of(function: Any) -> object:
    """Returns the function whose parameters `inspect.signature` reports for a callable."""
    function = inspect.unwrap(function)
    if isinstance(function, partial):
        return _definition_of(function.func)
    if inspect.isroutine(function):
        return function
    return _definition_of(function.__init__ if inspect.isclass(function) else function.__call__)


def _is_optional(parameter: inspect.Parameter) -> bool:
    is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    return is_variadic or parameter.default is not parameter.empty


def _body_argument(annotation: Any, codec: Codec) -> _Argument:
    decode = decoder_for(annotation, codec)
    return lambda record: decode(record.value)


def _plain_record(record: ConsumedRecord) -> Record:
    return Record._make(record[: len(Record._fields)])
