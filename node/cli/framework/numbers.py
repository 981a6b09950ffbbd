"""Option types for numbers, durations and sizes."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import click

from node.base.config.values import ValueRefused, parse_bytes, parse_duration_ms
from node.base.field_text import is_unlimited

_PLAIN_NUMBER = re.compile(r"\s*\+?\d+(_\d+)*\s*")  # as `int` accepts it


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


class _Lifetime(click.Option):
    """An option for the time after which messages are deleted. It refuses a number without a unit,
    unless that is 0 or was given under a name that ends in `-ms`."""

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        for flag in self.opts:  # Each name gets a destination, to tell which one was used.
            parser.add_option(obj=self, opts=[flag], dest=flag, action="store", nargs=1)

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        given = {flag: opts[flag] for flag in self.opts if isinstance(opts.get(flag), str)}
        for flag, text in given.items():
            lacks_unit = _PLAIN_NUMBER.fullmatch(text) and not flag.endswith("-ms")
            if lacks_unit and int(text) and not ctx.resilient_parsing:
                number = int(text)
                problem = f"{number} needs a unit, such as {number}s or {number}ms"
                raise click.BadParameter(problem, ctx, param_hint=f"'{flag}'")
            opts = {**opts, str(self.name): text}
        return super().handle_parse_result(ctx, opts, args)


lifetime_option = partial(click.option, cls=_Lifetime)


class ByteSize(_IntegerWithUnit):
    """A size in bytes, written as a plain number or with a unit."""

    name = "size"
    _parse = staticmethod(parse_bytes(0))


class ByteRate(ByteSize):
    """A size per second. It may end in `/s`, as it does in tables."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(str(value).removesuffix("/s"), param, ctx)


def limit_option[F: Callable[..., Any]](
    flag: str, *, default: int, help: str, most: int | None = None
) -> Callable[[F], F]:
    """Returns an option for a positive number, whose default appears in the help."""
    kind = click.IntRange(1, most)
    return click.option(flag, type=kind, default=default, show_default=True, help=help)
