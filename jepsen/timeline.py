"""A run as a picture: faults, rate, latency and leaders, below each other on one axis of time."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from html import escape
from itertools import groupby

from jepsen.figures import Fault, Reign, RunFigures, Slice, percentile

WIDTH, LEFT, RIGHT = 1180, 150, 16
LANE, CHART, HEADING = 20, 130, 34
GROUPS_MAX = 24
STEPS_S = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600)
TICKS_MAX = 15


class Timeline:
    """Drawn from the top downwards; `_y` is where it goes on."""

    def __init__(self, figures: RunFigures, reigns: Sequence[Reign]) -> None:
        self._figures = figures
        self._began, self._ended = figures.began, max(figures.ended, figures.began + 1)
        self._parts: list[str] = []
        self._y = 0.0
        self._draw_faults()
        top = self._y
        self._draw_rate()
        self._draw_latency()
        self._draw_reigns(reigns)
        bottom = self._y
        self._draw_axis()
        self._draw_behind(top, bottom)

    @property
    def svg(self) -> str:
        about = (
            f"{len(self._figures.faults)} faults in {self._ended - self._began:.0f} seconds, with "
            "throughput, latency and leaders over time. The tables on this page have the figures."
        )
        return (
            f'<svg viewBox="0 0 {WIDTH} {self._y:g}" role="img" aria-label="{about}">'
            f"{''.join(self._parts)}</svg>"
        )

    # ------------------------------------------------------------------------------------ the rows

    def _draw_faults(self) -> None:
        figures = self._figures
        self._heading("Faults", {"fault": "active", "starting": "nodes restarting"})
        names = list(dict.fromkeys(fault.name for fault in figures.faults))
        for name in names:
            self._label(name)
            for fault in figures.faults:
                if fault.name == name:
                    if fault.recovered > fault.ended:
                        title = f"nodes restarting until {fault.recovered:.1f} s"
                        self._bar(fault.ended, fault.recovered, "starting", title)
                    self._bar(fault.began, fault.ended, "fault", describe(fault))
            self._y += LANE
        if figures.node_ends:
            self._label("unplanned node exit")
            for seconds, what in figures.node_ends:
                self._bar(seconds, seconds, "bad", f"{seconds:.1f} s: {json.dumps(what)}")
            self._y += LANE
        if not names:
            self._label("none")
            self._y += LANE

    def _draw_rate(self) -> None:
        kinds = {
            "written": "written",
            "settled": "settled",
            "info": "indeterminate",
            "fail": "failed",
        }
        self._heading("Throughput (per second)", kinds)
        slices, width_s = self._slices(), self._figures.slice_s
        highest = max((n for _, part in slices for n in part.ends.values()), default=1) / width_s
        top, bottom = self._y, self._y + CHART
        power = 10 ** math.floor(math.log10(max(highest, 1)))
        step = next(power * part for part in (0.5, 1, 2, 5) if highest / (power * part) <= 5)
        for number in range(int(highest / step) + 1):
            self._tick(bottom - CHART * number * step / highest, f"{number * step:,.0f}")
        for kind in ("settled", "written"):
            rates = [(s, part.ends[kind] / width_s) for s, part in slices]
            if any(rate for _, rate in rates):
                self._line(kind, [(s, bottom - CHART * rate / highest) for s, rate in rates])
        for seconds, part in slices:
            for kind in ("info", "fail"):
                if count := part.ends[kind]:
                    y = min(bottom - CHART * count / width_s / highest, bottom - 5)
                    title = f"{seconds:.1f} s: {count} {kinds[kind]}"
                    self._rect(self._x(seconds), max(y, top), 3, bottom - y, kind, title)
        self._y = bottom

    def _draw_latency(self) -> None:
        """On a logarithmic scale: half a millisecond matters as well as ten seconds."""
        shares = {"max": 1.0, "p99": 0.99, "p50": 0.5}
        self._heading("Write latency", {name: name for name in shares})
        slices = [(s, sorted(part.latencies)) for s, part in self._slices()]
        found = [(s, of) for s, of in slices if of]
        low = math.floor(math.log10(max(0.1, min((of[0] for _, of in found), default=1.0))))
        high = math.ceil(math.log10(max((of[-1] for _, of in found), default=10.0)))
        high = max(high, low + 1)
        bottom = self._y + CHART

        def scale(ms: float) -> float:
            return bottom - CHART * (math.log10(max(ms, 10.0**low)) - low) / (high - low)

        for power in range(low, high + 1):
            ms = 10.0**power
            self._tick(scale(ms), f"{ms:g} ms" if ms < 1000 else f"{ms / 1000:g} s")
        for name, share in shares.items():
            for has_some, part in groupby(slices, key=lambda slice_: bool(slice_[1])):
                if has_some:
                    self._line(name, [(s, scale(percentile(of, share))) for s, of in part])
        self._y = bottom

    def _draw_reigns(self, reigns: Sequence[Reign]) -> None:
        self._heading("Leaders (node, term)", {})
        groups = list(dict.fromkeys(reign.group for reign in reigns))
        for group in groups[:GROUPS_MAX]:
            self._label(group)
            for reign in reigns:
                if reign.group == group:
                    self._draw_reign(reign)
            self._y += LANE
        if len(groups) > GROUPS_MAX:
            self._label(f"and {len(groups) - GROUPS_MAX} more")
            self._y += LANE

    def _draw_reign(self, reign: Reign) -> None:
        title = (
            f"{reign.group}: node {reign.node} leads in term {reign.term}, "
            f"from {reign.began:.1f} to {reign.ended:.1f} s"
        )
        colour = f"node{reign.node % 8}"
        self._bar(reign.began, reign.ended, colour, title)
        width = self._x(reign.ended) - self._x(reign.began)
        texts = (f"{reign.node}, term {reign.term}", f"{reign.node}, {reign.term}", f"{reign.node}")
        if text := next((text for text in texts if width > 7 * len(text) + 4), ""):
            self._text(self._x(reign.began) + 5, self._y + 14, text, f"on-{colour}")

    def _draw_axis(self) -> None:
        for seconds in self._ticks():
            self._text(self._x(seconds), self._y + 18, f"{seconds} s", "middle")
        self._y += 26

    def _draw_behind(self, top: float, bottom: float) -> None:
        """Faults as bands through all charts, and a grid."""
        front, self._parts = self._parts, []
        for fault in self._figures.faults:
            x, width = self._x(fault.began), self._x(fault.recovered) - self._x(fault.began)
            self._rect(x, top, max(width, 1), bottom - top, "band", "")
        if self._figures.looked_from >= 0:
            x = self._x(self._figures.looked_from)
            title = "final reads after all faults are healed"
            self._rect(x, top, WIDTH - RIGHT - x, bottom - top, "look", title)
        for seconds in self._ticks():
            self._parts.append(f'<path class="grid" d="M{self._x(seconds):g} {top:g}V{bottom:g}"/>')
        self._parts += front

    # ----------------------------------------------------------------------------------- the pieces

    def _x(self, seconds: float) -> float:
        share = (seconds - self._began) / (self._ended - self._began)
        return round(LEFT + min(1.0, max(0.0, share)) * (WIDTH - LEFT - RIGHT), 1)

    def _ticks(self) -> range:
        length = self._ended - self._began
        step = next((s for s in STEPS_S if length / s <= TICKS_MAX), STEPS_S[-1])
        return range(math.ceil(self._began / step) * step, int(self._ended) + 1, step)

    def _slices(self) -> list[tuple[float, Slice]]:
        """All until the last look, with the middle of each."""
        figures, width_s = self._figures, self._figures.slice_s
        end = figures.looked_from if figures.looked_from >= 0 else figures.ended
        places = range(int(figures.began / width_s), int(end / width_s) + 1)
        return [((at + 0.5) * width_s, figures.slices.get(at, Slice())) for at in places]

    def _heading(self, text: str, legend: dict[str, str]) -> None:
        self._text(0, self._y + 22, text, "heading")
        x = float(WIDTH - RIGHT)
        for kind, meaning in reversed(legend.items()):
            x -= 7 * len(meaning) + 8
            self._text(x, self._y + 22, meaning, "")
            self._rect(x - 18, self._y + 16, 14, 4, kind, "")
            x -= 34
        self._y += HEADING

    def _label(self, text: str) -> None:
        shown = text if len(text) <= 21 else f"…{text[-20:]}"
        self._text(LEFT - 8, self._y + 14, shown, "end")

    def _tick(self, y: float, text: str) -> None:
        self._parts.append(f'<path class="grid" d="M{LEFT} {y:.1f}H{WIDTH - RIGHT}"/>')
        self._text(LEFT - 8, y + 4, text, "end")

    def _bar(self, began: float, ended: float, kind: str, title: str) -> None:
        x = self._x(began)
        self._rect(x, self._y + 2, max(self._x(ended) - x, 3), LANE - 4, kind, title)

    def _line(self, kind: str, points: Sequence[tuple[float, float]]) -> None:
        if len(points) == 1:
            points = [points[0], (points[0][0] + self._figures.slice_s / 2, points[0][1])]
        path = " ".join(f"{self._x(seconds):g},{y:.1f}" for seconds, y in points)
        self._parts.append(f'<polyline class="line {kind}" points="{path}"/>')

    def _rect(self, x: float, y: float, width: float, height: float, kind: str, title: str) -> None:
        about = f"<title>{escape(title)}</title>" if title else ""
        self._parts.append(
            f'<rect class="{kind}" x="{x:g}" y="{y:.1f}" width="{width:.1f}" '
            f'height="{height:.1f}">{about}</rect>'
        )

    def _text(self, x: float, y: float, text: str, kind: str) -> None:
        self._parts.append(f'<text class="{kind}" x="{x:g}" y="{y:.1f}">{escape(text)}</text>')


def describe(fault: Fault) -> str:
    what = "" if fault.what is None else f" {json.dumps(fault.what, ensure_ascii=False)}"
    return f"{fault.name}{what}, from {fault.began:.1f} to {fault.ended:.1f} s"
