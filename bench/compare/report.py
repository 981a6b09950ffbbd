"""Summarizes measurements as a Markdown table and inserts it into a page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import comb
from statistics import median

PLOT_FILE = "comparison.svg"
_BEGIN = "<!-- comparison begins -->"
_END = "<!-- comparison ends -->"
_CONFIDENCE = 0.9


@dataclass(frozen=True)
class ComparisonRow:
    """Holds one figure per round for quorumq (`ours`) and for a peer (`theirs`)."""

    workload: str
    unit: str
    peer: str
    ours: list[float]
    theirs: list[float]
    target: float | None = None  # the lowest relative speed
    our_cpu_us: list[float] = field(default_factory=list)  # per message, of all nodes together
    their_cpu_us: list[float] = field(default_factory=list)

    @property
    def speedups(self) -> list[float]:
        """Returns each round's ratio, oriented so that more than 1 means quorumq is faster."""
        pairs = zip(self.ours, self.theirs, strict=True)
        return [theirs / ours if self.unit == "ms" else ours / theirs for ours, theirs in pairs]

    @property
    def interval(self) -> tuple[float, float]:
        """Returns the sign test's 90% confidence interval for the median of the ratios.

        Up to seven rounds, that is their whole range. Below five, it is less certain than 90%.
        """
        ratios = sorted(self.speedups)
        trimmed = 0
        while _coverage(len(ratios), trimmed + 1) >= _CONFIDENCE:
            trimmed += 1
        return ratios[trimmed], ratios[-1 - trimmed]

    @property
    def is_decided(self) -> bool:
        """Returns whether the interval lies on one side of the target, or of 1 if there is none."""
        low, high = self.interval
        return not low < (self.target or 1) <= high


def _coverage(count: int, trimmed: int) -> float:
    """Returns the probability that the true median is within the range of `count` samples, after
    `trimmed` of them are removed from each end."""
    return 1 - 2 * sum(comb(count, outside) for outside in range(trimmed + 1)) / (1 << count)


def markdown(rows: Sequence[ComparisonRow], conditions: Sequence[str]) -> str:
    lines = [
        "| Workload | Peer | Unit | quorumq (CPU µs) | Peer (CPU µs) | Rounds"
        " | Relative speed | Target |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for row in rows:
        cells = (
            row.workload,
            row.peer,
            row.unit,
            _result(row.ours, row.unit, row.our_cpu_us),
            _result(row.theirs, row.unit, row.their_cpu_us),
            str(len(row.ours)),
            _relative_speed(row),
            _verdict(row),
        )
        lines.append(f"| {' | '.join(cells)} |")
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
    target = f"≥ {row.target:.3g}"
    if not row.is_decided:
        return f"{target}: undecided"
    return f"{target}: **missed**" if median(row.speedups) < row.target else target


def _result(figures: Sequence[float], unit: str, cpu_us: Sequence[float]) -> str:
    figure = f"{median(figures):,.{2 if unit == 'ms' else 0}f}"
    if not cpu_us:
        return figure
    cost = median(cpu_us)
    return f"{figure} ({cost:,.{1 if cost < 10 else 0}f})"


def _relative_speed(row: ComparisonRow) -> str:
    low, high = row.interval
    text = f"{median(row.speedups):.2f}"
    if low < high:
        text += f" ({low:.2f} to {high:.2f})"
    return f"{text}, **slower**" if high < 1 else text
