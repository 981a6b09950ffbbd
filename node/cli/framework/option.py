"""Defines the kinds of options that many commands have. Further keywords go to `click.option`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import click

flag = partial(click.option, is_flag=True)
repeated = partial(click.option, multiple=True)
text = partial(click.option, default="")  # It is empty unless it is given.
positive = partial(click.option, type=click.IntRange(1))
non_negative = partial(click.option, type=click.IntRange(0))


def with_default[F: Callable[..., Any]](
    *names: str, default: object, **more: Any
) -> Callable[[F], F]:
    """Returns an option whose default appears in the help."""
    return click.option(*names, default=default, show_default=True, **more)


def choice[F: Callable[..., Any]](*names: str, among: Iterable[str], help: str) -> Callable[[F], F]:
    """Returns an option that takes one of some words, by default the first."""
    words = list(among)
    return with_default(*names, type=click.Choice(words), default=words[0], help=help)
