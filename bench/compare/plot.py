"""Draws relative speeds, and latency against offered load, as SVG."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from math import ceil, floor, log2, log10
from statistics import median

from bench.compare.report import ComparisonRow
from bench.compare.steady_traffic import SteadyFigures

_WIDTH, _LEFT, _RIGHT, _TOP, _ROW_HEIGHT = 880, 350, 790, 64, 42
_FASTER, _SLOWER, _INK, _MUTED, _GRID = "#56a4d9", "#e69f00", "#1f2328", "#59636e", "#d8dee4"
_LEGEND = "Right of 1×, quorumq is faster. Bars show the median round and lines the range."
_LATENCY_LEGEND = "From publishing to delivery; lower is better. Solid lines are p50, dashed p99."
_LATENCY_LEFT = 190
_LATENCY_TOP = 76
_LATENCY_BOTTOM = 356


def svg(rows: Sequence[ComparisonRow]) -> str:
    """The axis is logarithmic, so wins and losses have equal weight."""
    exponents = [log2(speedup) for row in rows for speedup in row.speedups]
    low, high = floor(min(-1, *exponents)), ceil(max(1, *exponents))
    bottom = _TOP + _ROW_HEIGHT * len(rows)

    def x(speedup: float) -> int:
        return round(_LEFT + (_RIGHT - _LEFT) * (log2(speedup) - low) / (high - low))

    parts = _heading("Speed of quorumq relative to each peer", _LEGEND, height=bottom + 34)
    for exponent in range(low, high + 1):
        tick = x(2**exponent)
        label = f"{2**exponent}×" if exponent >= 0 else f"1/{2**-exponent}×"
        parts += [
            f'<path d="M{tick} {_TOP}V{bottom}" stroke="{_GRID if exponent else _INK}"/>',
            _text(tick, bottom + 18, label, anchor="middle"),
        ]
    for index, row in enumerate(rows):
        y = _TOP + _ROW_HEIGHT * index + _ROW_HEIGHT // 2
        speedup = row.speedup
        left, right = sorted((x(1), x(speedup)))
        color = _SLOWER if speedup < 1 else _FASTER
        parts += [
            _text(16, y - 3, row.workload),
            _text(
                16, y + 13, f"{row.peer} ({row.client})" if row.client else row.peer, color=_MUTED
            ),
            f'<rect x="{left}" y="{y - 10}" width="{right - left}" height="20" fill="{color}"/>',
            f'<path d="M{x(min(row.speedups))} {y}H{x(max(row.speedups))}" stroke="{_INK}"/>',
            _text(_WIDTH - 16, y + 5, f"{speedup:.2f}×", anchor="end"),
        ]
    return "\n".join([*parts, "</svg>", ""])


@dataclass(frozen=True)
class _LogAxis:
    """Maps the values from 10**low to 10**high to the pixels from `start` to `end`."""

    low: float
    high: float
    start: int
    end: int

    def at(self, value: float) -> int:
        share = (log10(value) - self.low) / (self.high - self.low)
        return round(self.start + share * (self.end - self.start))


def latency_svg(rows: Sequence[ComparisonRow]) -> str:
    """Takes rows of steady traffic that differ only in their rate. The delivered rates are shown
    too, because the latency of a broker that falls behind is not that of the offered load."""
    rows = sorted(rows, key=lambda row: row.our_steady[0]["offered_per_s"])
    loads = [row.our_steady[0]["offered_per_s"] for row in rows]
    runs = [run for row in rows for run in row.our_steady + row.their_steady]
    low = floor(log10(min(run["p50_ms"] for run in runs)))
    high = floor(log10(max(run["p99_ms"] for run in runs))) + 1
    x = _LogAxis(log10(loads[0] / 1.3), log10(loads[-1] * 1.3), _LATENCY_LEFT, _WIDTH - 30)
    y = _LogAxis(low, high, _LATENCY_BOTTOM, _LATENCY_TOP)
    title = f"Latency against offered load, over {runs[0]['queues']} queues"
    parts = _heading(title, _LATENCY_LEGEND, height=y.start + 80)
    for exponent in range(low, high + 1):
        tick = y.at(10**exponent)
        parts.append(f'<path d="M{x.start} {tick}H{x.end}" stroke="{_GRID}"/>')
        parts.append(_text(x.start - 8, tick + 4, f"{10**exponent:,} ms", anchor="end"))
    parts.append(_text(16, y.start + 24, "Offered messages/s"))
    parts += [_text(x.at(load), y.start + 24, f"{load:,}", anchor="middle") for load in loads]
    sides = (
        ("quorumq", [row.our_steady for row in rows], "#0072b2", y.start + 44),
        (rows[0].peer, [row.their_steady for row in rows], "#c45500", y.start + 64),
    )
    for name, points, color, baseline in sides:
        parts += _curves(points, x, y, color)
        parts.append(_text(16, baseline, f"Delivered by {name}", color=color))
        for load, point in zip(loads, points, strict=True):
            rate = median(run["delivered_per_s"] for run in point)
            parts.append(_text(x.at(load), baseline, f"{rate:,.0f}", anchor="middle", color=color))
    return "\n".join([*parts, "</svg>", ""])


def _curves(
    points: Sequence[Sequence[SteadyFigures]], x: _LogAxis, y: _LogAxis, color: str
) -> list[str]:
    """Draws one broker's p50 and p99. Each point is the median of its runs."""
    columns = [x.at(runs[0]["offered_per_s"]) for runs in points]
    p50 = [y.at(median(run["p50_ms"] for run in runs)) for runs in points]
    p99 = [y.at(median(run["p99_ms"] for run in runs)) for runs in points]
    parts = []
    for heights, dashes in ((p50, "none"), (p99, "6 4")):
        pixels = list(zip(columns, heights, strict=True))
        line = " ".join(f"{left},{top}" for left, top in pixels)
        style = f'fill="none" stroke="{color}" stroke-width="2" stroke-dasharray="{dashes}"'
        parts.append(f'<polyline points="{line}" {style}/>')
        parts += [f'<circle cx="{left}" cy="{top}" r="4" fill="{color}"/>' for left, top in pixels]
    return parts


def _heading(title: str, legend: str, *, height: int) -> list[str]:
    return [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}"'
        f' viewBox="0 0 {_WIDTH} {height}" font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        f'<text x="16" y="26" font-size="17">{title}</text>',
        _text(16, 46, legend, color=_MUTED),
    ]


def _text(x: int, y: int, text: str, *, anchor: str = "start", color: str = _INK) -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{color}">{escape(text)}</text>'
