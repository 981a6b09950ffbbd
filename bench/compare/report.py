"""Summarizes measurements as a Markdown table and inserts it into a page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

PLOT_FILE = "comparison.svg"
_BEGIN = "<!-- comparison begins -->"
_END = "<!-- comparison ends -->"


@dataclass(frozen=True)
class ComparisonRow:
    """Holds one figure per round for quorumq (`ours`) and for a peer (`theirs`)."""

    workload: str
    unit: str
    peer: str
    ours: list[float]
    theirs: list[float]
    target: float | None = None  # the lowest relative speed

    @property
    def speedups(self) -> list[float]:
        """Returns each round's ratio, oriented so that more than 1 means quorumq is faster."""
        pairs = zip(self.ours, self.theirs, strict=True)
        return [theirs / ours if self.unit == "ms" else ours / theirs for ours, theirs in pairs]


def markdown(rows: Sequence[ComparisonRow], conditions: Sequence[str]) -> str:
    lines = [
        "| Workload | Peer | Unit | quorumq | Peer's result | Relative speed | Target |",
        "|---|---|---|---|---|---|---|",
    ]
    for row in rows:
        digits = 2 if row.unit == "ms" else 0
        speed = _spread(row.speedups, 2) + (", **slower**" if median(row.speedups) < 1 else "")
        figures = (_spread(row.ours, digits), _spread(row.theirs, digits), speed, _verdict(row))
        lines.append(f"| {' | '.join((row.workload, row.peer, row.unit, *figures))} |")
    lines += ["", f"![Speed of quorumq relative to each peer]({PLOT_FILE})", ""]
    return "\n".join([*lines, *(f"- {line}" for line in conditions), ""])


def with_results(page: str, results: str) -> str:
    """Replaces the text between the page's markers. Raises ValueError if they are missing."""
    before, _, rest = page.partition(_BEGIN)
    _, end, after = rest.partition(_END)
    if not end:
        raise ValueError(f"the page must contain {_BEGIN} followed by {_END}")
    return f"{before}{_BEGIN}\n\n{results}\n{_END}{after}"


def _verdict(row: ComparisonRow) -> str:
    if row.target is None:
        return ""
    return f"≥ {row.target:.3g}" + (": **missed**" if median(row.speedups) < row.target else "")


def _spread(values: Sequence[float], digits: int) -> str:
    middle, low, high = (f"{v:,.{digits}f}" for v in (median(values), min(values), max(values)))
    return middle if low == high else f"{middle} ({low} to {high})"
