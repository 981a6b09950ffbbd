"""Runs a request for each of many items, such as partitions, with bounded concurrency."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence

from cluster.tasks import TaskGroup
from node.base.rpc.errors import RequestRefused

AT_ONCE_MAX = 32


async def ask_all[T, R](
    items: Sequence[T],
    ask: Callable[[T], Awaitable[R]],
    *,
    comes_last: Callable[[T], bool] = lambda _item: False,
    at_once: int = AT_ONCE_MAX,
) -> list[R | RequestRefused]:
    """Returns the answer or the RequestRefused of each item, in order. Other errors are raised.

    `comes_last` selects the items that may block until the deadline. They are started last, so that
    they do not delay the others.
    """
    answers: list[R | RequestRefused | None] = [None] * len(items)
    numbered = iter(sorted(enumerate(items), key=lambda pair: comes_last(pair[1])))

    async def work(numbered: Iterator[tuple[int, T]]) -> None:
        for number, item in numbered:  # shared by all workers
            try:
                answers[number] = await ask(item)
            except RequestRefused as refused:
                answers[number] = refused

    async with TaskGroup("ask-all") as tasks:
        for number in range(1, min(at_once, len(items))):
            tasks.start(work(numbered), name=str(number))
        await work(numbered)  # A single item, which is the usual case, needs no task.
    return [answer for answer in answers if answer is not None]


async def ask_each[T, R](items: Sequence[T], ask: Callable[[T], Awaitable[R]]) -> list[R]:
    """Works like `ask_all`, but raises the first refusal once all items have been asked."""
    answers: list[R] = []
    for answer in await ask_all(items, ask):
        if isinstance(answer, RequestRefused):
            raise answer
        answers.append(answer)
    return answers


async def for_each[T](
    items: Iterable[T], work: Callable[[T], Awaitable[object]], at_once: int
) -> None:
    """Works on a bounded number of items at a time, and stops at the first failure."""
    remaining = iter(items)

    async def worker() -> None:
        for item in remaining:
            await work(item)

    async with TaskGroup("for-each") as tasks:
        for number in range(at_once):
            tasks.start(worker(), name=str(number))
