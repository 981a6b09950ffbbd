"""Option types for numbers, durations and sizes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, TypeVar

import click

from node.base.config.values import ValueRefused, parse_bytes, parse_duration_ms
from node.cli.framework.quantities import is_unlimited

F = TypeVar("F", bound=Callable[..., Any])


class FiniteRange(click.FloatRange):
    """Rejects `inf` and `nan`, which click would accept."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{value!r} is not a finite number", param, ctx)
        return number


class Seconds(FiniteRange):
    """A duration in seconds, written as a plain number or with a unit."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            float(value)
        except ValueError:
            value = Milliseconds().convert(value, param, ctx) / 1000
        return super().convert(value, param, ctx)


class _IntegerWithUnit(click.IntRange):
    _parse: Callable[[str], int]

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if param is not None and is_unlimited(param.name, value):
            value = 0
        try:
            number = int(value)
        except ValueError:
            try:
                number = self._parse(value)
            except ValueRefused as error:
                self.fail(str(error), param, ctx)
        return super().convert(number, param, ctx)


class Milliseconds(_IntegerWithUnit):
    """A duration in milliseconds, written as a plain number or with a unit."""

    name = "duration"
    _parse = staticmethod(parse_duration_ms(0))


class ByteSize(_IntegerWithUnit):
    """A size in bytes, written as a plain number or with a unit."""

    name = "size"
    _parse = staticmethod(parse_bytes(0))


class ByteRate(ByteSize):
    """A size per second. It may end in `/s`, as it does in tables."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(str(value).removesuffix("/s"), param, ctx)


def limit_option(
    flag: str, *, default: int, help: str, most: int | None = None
) -> Callable[[F], F]:
    """Returns an option for a positive number, whose default appears in the help."""
    kind = click.IntRange(1, most)
    return click.option(flag, type=kind, default=default, show_default=True, help=help)
