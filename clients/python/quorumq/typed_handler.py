"""Calls a program's function with the arguments that its annotations ask for."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from threading import Thread
from types import SimpleNamespace
from typing import Any, get_type_hints

from quorumq.arguments import check_no_yield
from quorumq.body_types import alternatives
from quorumq.consumed import ConsumedRecord
from quorumq.handling import finish, wait_for_thread
from quorumq.records import Record
from quorumq.values import decoder_for

_Argument = Callable[[ConsumedRecord], object]


class TypedHandler:
    """A handler of a `Runner`. The constructor raises TypeError for an unusable signature."""

    def __init__(self, function: Callable[..., object]) -> None:
        check_no_yield("handler", function)
        self._function = function
        self._is_async = inspect.iscoroutinefunction(function)
        self._arguments: dict[str, _Argument] = {}
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        has_body = False
        for name, parameter in signature.parameters.items():
            may_be_body = not has_body and parameter.kind is parameter.POSITIONAL_OR_KEYWORD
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
                has_body = True
                self._arguments[name] = _body_argument(annotation)
        try:
            signature.bind(**self._arguments)
        except TypeError as error:
            raise TypeError(f"{function!r} can take only a body and a record: {error}") from None

    def bind(self, record: ConsumedRecord) -> dict[str, object]:
        """Returns the arguments for a record. Raises InvalidBody."""
        return {name: argument(record) for name, argument in self._arguments.items()}

    async def call(self, arguments: dict[str, object]) -> object:
        """Returns the function's result. A plain function runs on a thread."""
        call = partial(self._function, **arguments)
        result = call() if self._is_async else await _call_on_thread(call)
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


def _body_argument(annotation: Any) -> _Argument:
    decode = decoder_for(annotation)
    return lambda record: decode(record.value)


def _plain_record(record: ConsumedRecord) -> Record:
    return Record._make(record[: len(Record._fields)])


async def _call_on_thread(call: Callable[[], object]) -> object:
    """Uses a daemon thread, because a process cannot exit while an executor's thread is busy."""
    # An error travels as a result, because no asyncio future accepts a StopIteration.
    outcome: Future[tuple[object, BaseException | None]] = Future()

    def work() -> None:
        if outcome.set_running_or_notify_cancel():
            try:
                outcome.set_result((call(), None))
            except BaseException as error:
                outcome.set_result((None, error))

    Thread(target=copy_context().run, args=(work,), name="quorumq handler", daemon=True).start()
    result, error = await wait_for_thread(outcome)
    if error is not None:
        raise error
    return result
