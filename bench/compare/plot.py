"""Draws relative speeds as SVG. The axis is logarithmic, so wins and losses have equal weight."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from math import ceil, floor, log2
from statistics import median

from bench.compare.report import ComparisonRow

_WIDTH, _LEFT, _RIGHT, _TOP, _ROW_HEIGHT = 880, 350, 790, 64, 42
_FASTER, _SLOWER, _INK, _MUTED, _GRID = "#56a4d9", "#e69f00", "#1f2328", "#59636e", "#d8dee4"
_LEGEND = "Right of 1×, quorumq is faster. Bars show the median round and lines the range."


def svg(rows: Sequence[ComparisonRow]) -> str:
    exponents = [log2(speedup) for row in rows for speedup in row.speedups]
    low, high = floor(min(-1, *exponents)), ceil(max(1, *exponents))
    bottom = _TOP + _ROW_HEIGHT * len(rows)

    def x(speedup: float) -> int:
        return round(_LEFT + (_RIGHT - _LEFT) * (log2(speedup) - low) / (high - low))

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{bottom + 34}"'
        f' viewBox="0 0 {_WIDTH} {bottom + 34}" font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="16" y="26" font-size="17">Speed of quorumq relative to each peer</text>',
        _text(16, 46, _LEGEND, color=_MUTED),
    ]
    for exponent in range(low, high + 1):
        tick = x(2**exponent)
        label = f"{2**exponent}×" if exponent >= 0 else f"1/{2**-exponent}×"
        parts += [
            f'<path d="M{tick} {_TOP}V{bottom}" stroke="{_GRID if exponent else _INK}"/>',
            _text(tick, bottom + 18, label, anchor="middle"),
        ]
    for index, row in enumerate(rows):
        y = _TOP + _ROW_HEIGHT * index + _ROW_HEIGHT // 2
        speedup = median(row.speedups)
        left, right = sorted((x(1), x(speedup)))
        color = _SLOWER if speedup < 1 else _FASTER
        parts += [
            _text(16, y - 3, row.workload),
            _text(16, y + 13, row.peer, color=_MUTED),
            f'<rect x="{left}" y="{y - 10}" width="{right - left}" height="20" fill="{color}"/>',
            f'<path d="M{x(min(row.speedups))} {y}H{x(max(row.speedups))}" stroke="{_INK}"/>',
            _text(_WIDTH - 16, y + 5, f"{speedup:.2f}×", anchor="end"),
        ]
    return "\n".join([*parts, "</svg>", ""])


def _text(x: int, y: int, text: str, *, anchor: str = "start", color: str = _INK) -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{color}">{escape(text)}</text>'
