"""Calls a program's function with the arguments that its annotations ask for."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from threading import Thread

from quorumq.consumed import ConsumedRecord
from quorumq.records import Record
from quorumq.values import decoder_for

_Argument = Callable[[ConsumedRecord], object]


class TypedHandler:
    """A handler of a `Runner`. The constructor raises TypeError for an unusable signature."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self._is_async = inspect.iscoroutinefunction(function)
        self._arguments: dict[str, _Argument] = {}
        signature = inspect.signature(function, eval_str=True)
        has_body = False
        for name, parameter in signature.parameters.items():
            if parameter.annotation is ConsumedRecord:
                if not self._is_async:
                    raise TypeError(f"{name} must be a Record, because {function!r} is not async")
                self._arguments[name] = lambda record: record
            elif parameter.annotation is Record:
                self._arguments[name] = _plain_record
            elif not has_body and parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
                has_body = True
                self._arguments[name] = _body_argument(parameter)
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
        return await result if inspect.isawaitable(result) else result


def _body_argument(parameter: inspect.Parameter) -> _Argument:
    is_annotated = parameter.annotation is not parameter.empty
    decode = decoder_for(parameter.annotation if is_annotated else bytes | None)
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
    result, error = await asyncio.wrap_future(outcome)
    if error is not None:
        raise error
    return result
