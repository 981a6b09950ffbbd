"""Summarizes measurements as Markdown tables and inserts them into a page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import comb
from statistics import median, median_low

from bench.compare.steady_traffic import SteadyFigures

PLOT_FILE = "comparison.svg"
LATENCY_PLOT_FILE = "latency.svg"
PAGE_SECTIONS = ("steady", "backlog", "comparison", "patterns")
_CONFIDENCE = 0.9
_BACKLOG_TITLES = {
    "fill_s": "Fill, s",
    "failover_s": "First delivery after the kill, s",
    "restart_s": "Recovery of the killed node, s",
    "drain_s": "Drain, s",
    "cpu_s": "CPU time of all nodes, s",
    "peak_rss_mb": "Peak RSS of a node, MB",
    "peak_disk_mb": "Peak disk use of a node, MB",
    "drained_disk_mb": "Disk use at the end of the drain, MB",
    "others_cpu_percent": "Unrelated load, % of a core",
}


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
    our_steady: list[SteadyFigures] = field(default_factory=list)
    their_steady: list[SteadyFigures] = field(default_factory=list)
    client: str = ""  # of both brokers, or quorumq's and then the peer's

    @property
    def is_deployed(self) -> bool:
        return any("delays" in run for run in self.our_steady)

    @property
    def speedups(self) -> list[float]:
        """Returns each round's ratio, oriented so that more than 1 means quorumq is faster."""
        pairs = zip(self.ours, self.theirs, strict=True)
        return [theirs / ours if self.unit == "ms" else ours / theirs for ours, theirs in pairs]

    @property
    def median_round(self) -> int:
        """Returns the index of the round with the median ratio, or with the lower of two.

        The tables show that round's figures, because two separate medians can have another ratio.
        """
        return self.speedups.index(self.speedup)

    @property
    def speedup(self) -> float:
        return median_low(self.speedups)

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


def markdown(
    rows: Sequence[ComparisonRow],
    conditions: Sequence[str],
    *,
    has_targets: bool = True,
    has_plot: bool = True,
) -> str:
    header = ["Workload", "Peer", "Client", "Unit", "quorumq (CPU µs)", "Peer (CPU µs)", "Rounds"]
    table = [[*header, "Relative speed", "Target"]]
    for row in rows:
        cells = [
            row.workload,
            row.peer,
            row.client,
            row.unit,
            _result(row.ours[row.median_round], row.unit, row.our_cpu_us),
            _result(row.theirs[row.median_round], row.unit, row.their_cpu_us),
            str(len(row.ours)),
            _relative_speed(row),
            _verdict(row),
        ]
        table.append(cells)
    if not has_targets:
        table = [cells[:-1] for cells in table]
    plot = [f"![Speed of quorumq relative to each peer]({PLOT_FILE})", ""] if has_plot else []
    return "\n".join([*_table(table), "", *plot, *(f"- {line}" for line in conditions), ""])


def steady_markdown(
    rows: Sequence[ComparisonRow], conditions: Sequence[str], *, has_plot: bool
) -> str:
    header = ["Offered load", "Broker", "Delivered/s", "Backlog growth/s", "CPU ms"]
    header += ["p50 ms", "p99 ms", "Worst p99 ms"]
    table = [[*header, "Disk writes", "Network", "RSS MB", "Runs"]]
    for row in rows:
        if row.is_deployed:
            continue
        table.append([row.workload, "quorumq", *_steady_cells(row.our_steady, row.our_cpu_us)])
        table.append(["", row.peer, *_steady_cells(row.their_steady, row.their_cpu_us)])
    lines = [f"![Latency against offered load]({LATENCY_PLOT_FILE})", ""] if has_plot else []
    for cells in (table, _deployed_table(rows)):
        if len(cells) > 1:
            lines += [*_table(cells), ""]
    return "\n".join([*lines, *(f"- {line}" for line in conditions), ""])


def _deployed_table(rows: Sequence[ComparisonRow]) -> list[list[str]]:
    header = [
        "Offered load",
        "Broker",
        "Confirmed, p50 ms",
        "p99 ms",
        "Delivered, p50 ms",
        "p99 ms",
    ]
    table = [[*header, "CPU ms", "Round trip ms", "Flush ms", "Runs"]]
    for row in rows:
        if row.is_deployed:
            table.append(
                [row.workload, "quorumq", *_deployed_cells(row.our_steady, row.our_cpu_us)]
            )
            table.append(["", row.peer, *_deployed_cells(row.their_steady, row.their_cpu_us)])
    return table


def backlog_markdown(runs: Mapping[str, Mapping[str, float]], conditions: str) -> str:
    """Returns a table with a column for each broker's BacklogFigures."""
    table = [["Measurement", *runs]]
    for name, title in _BACKLOG_TITLES.items():
        table.append([title, *(_rounded(figures[name]) for figures in runs.values())])
    return "\n".join([*_table(table), "", f"- {conditions}", ""])


def with_results(page: str, results: str, section: str = "comparison") -> str:
    """Replaces the text between a section's markers. Raises ValueError if they are missing."""
    begin = f"<!-- {section} begins -->"
    end = f"<!-- {section} ends -->"
    before, _, rest = page.partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise ValueError(f"the page must contain {begin} followed by {end}")
    return f"{before}{begin}\n\n{results}\n{end}{after}"


def _table(rows: Sequence[Sequence[str]]) -> list[str]:
    header, *body = (f"| {' | '.join(cells)} |" for cells in rows)
    return [header, "|---" * len(rows[0]) + "|", *body]


def _steady_cells(runs: Sequence[SteadyFigures], cpu_us: Sequence[float]) -> list[str]:
    growths = [run["backlog_per_s"] for run in runs if "backlog_per_s" in run]
    return [
        f"{median(run['delivered_per_s'] for run in runs):,.0f}",
        f"{round(median(growths)):,}" if growths else "",
        f"{median(cpu_us) / 1000:.2f}",
        _rounded(median(run["p50_ms"] for run in runs)),
        _rounded(median(run["p99_ms"] for run in runs)),
        _rounded(max(run["worst_p99_ms"] for run in runs)),
        _rounded(median(run["written_per_byte"] for run in runs)) + "×",
        _rounded(median(run["network_per_byte"] for run in runs)) + "×",
        _rounded(median(run["rss_mb"] for run in runs)),
        str(len(runs)),
    ]


def _deployed_cells(runs: Sequence[SteadyFigures], cpu_us: Sequence[float]) -> list[str]:
    return [
        _rounded(median(run["confirm_p50_ms"] for run in runs)),
        _rounded(median(run["confirm_p99_ms"] for run in runs)),
        _rounded(median(run["p50_ms"] for run in runs)),
        _rounded(median(run["p99_ms"] for run in runs)),
        f"{median(cpu_us) / 1000:.2f}",
        f"{median(run['delays']['round_trip_ms'] for run in runs):.2f}",
        f"{median(run['delays']['flush_ms'] for run in runs):.2f}",
        str(len(runs)),
    ]


def _rounded(figure: float) -> str:
    return f"{figure:,.{1 if figure < 10 else 0}f}"


def _verdict(row: ComparisonRow) -> str:
    if row.target is None:
        return ""
    target = f"≥ {row.target:.3g}"
    if not row.is_decided:
        return f"{target}: undecided"
    return f"{target}: **missed**" if row.speedup < row.target else target


def _result(figure: float, unit: str, cpu_us: Sequence[float]) -> str:
    text = f"{figure:,.{2 if unit == 'ms' else 0}f}"
    if not cpu_us:
        return text
    return f"{text} ({_rounded(median(cpu_us))})"


def _relative_speed(row: ComparisonRow) -> str:
    low, high = row.interval
    text = f"{row.speedup:.2f}"
    if low < high:
        text += f" ({low:.2f} to {high:.2f})"
    return f"{text}, **slower**" if high < 1 else text
