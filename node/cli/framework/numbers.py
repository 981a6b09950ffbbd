"""Option types for numbers, durations and sizes."""

from __future__ import annotations

import math
from typing import Any

import click

from node.base.config.values import ValueRefused, parse_bytes, parse_duration_ms


class FiniteRange(click.FloatRange):
    """click takes `inf` where there is no upper end, and `nan` in every range."""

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
    def _parse(self, value: str) -> int:
        raise NotImplementedError

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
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

    def _parse(self, value: str) -> int:
        return parse_duration_ms(0)(value)


class ByteSize(_IntegerWithUnit):
    """A size in bytes, written as a plain number or with a unit."""

    name = "size"

    def _parse(self, value: str) -> int:
        return parse_bytes(0)(value)
