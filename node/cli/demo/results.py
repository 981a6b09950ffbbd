"""Compares the outcome of the demo with its source and with what quorumq promises."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from node.cli.demo.publish import Acknowledgements
from node.cli.demo.source import POISON, Source, content_hash
from node.cli.demo.tally import Work

# A row has a label, a value, and whether the value is right. None means that any value is.
Row = tuple[str, str, bool | None]


@dataclass(frozen=True, slots=True)
class Verdict:
    """Counts of records, over all keys."""

    read: int
    lost: int
    duplicated: int
    out_of_order: int
    source_hash: str
    read_hash: str


def compare(source: Source, read: dict[bytes, list[bytes]]) -> Verdict:
    """Compares the values that were read, by key and in order, with the source."""
    lost = 0
    duplicated = 0
    out_of_order = 0
    for key in sorted({*source.modules, *read}):
        expected = source.modules.get(key, [])
        seen = read.get(key, [])
        if expected == seen:
            continue
        lost += (Counter(expected) - Counter(seen)).total()
        duplicated += (Counter(seen) - Counter(expected)).total()
        out_of_order += _misplaced(expected, seen)
    return Verdict(
        read=sum(map(len, read.values())),
        lost=lost,
        duplicated=duplicated,
        out_of_order=out_of_order,
        source_hash=content_hash(source.modules),
        read_hash=content_hash(read),
    )


def _misplaced(expected: list[bytes], seen: list[bytes]) -> int:
    """Counts the records that are out of place, ignoring missing and surplus ones."""
    common = Counter(expected) & Counter(seen)
    first = _first_of_each(expected, common)
    second = _first_of_each(seen, common)
    return sum(a != b for a, b in zip(first, second, strict=True))


def _first_of_each(values: list[bytes], wanted: Counter[bytes]) -> list[bytes]:
    left = wanted.copy()
    taken = list[bytes]()
    for value in values:
        if left[value] > 0:
            left[value] -= 1
            taken.append(value)
    return taken


@dataclass(frozen=True, slots=True, kw_only=True)
class Results:
    """Holds the outcome of a run.

    `stream` judges what the stream subscription has read, and `unsettled` counts the records left
    in both subscriptions. `seconds` is the duration of publishing. `killed` names each killed
    process by its role.
    """

    source: Source
    stream: Verdict
    work: Work
    dead_letters: list[bytes | None]
    unsettled: int
    in_sync: int
    replicas: int
    seconds: float
    acknowledgements: Acknowledgements
    killed: dict[str, str]

    def sections(self) -> list[list[Row]]:
        records = self.source.records
        acknowledgements = self.acknowledgements
        p50_ms = acknowledgements.percentile_ms(50)
        p99_ms = acknowledgements.percentile_ms(99)
        gap_ms = acknowledgements.longest_gap_ms()
        publishing: list[Row] = [
            ("records published", f"{records:,} ({self.source.bytes / 1e6:.1f} MB)", None),
            ("rate", f"{records / self.seconds:,.0f} records/s", None),
            ("time to an acknowledgement, p50", f"{p50_ms:.1f} ms", None),
            ("time to an acknowledgement, p99", f"{p99_ms:.1f} ms", None),
        ]
        is_in_sync = self.in_sync == self.replicas
        failures: list[Row] = [
            *((f"killed: {what}", which, None) for what, which in self.killed.items()),
            ("without a leader, at most", f"{gap_ms:.0f} ms", None),
            ("replicas in sync at the end", f"{self.in_sync} of {self.replicas}", is_in_sync),
        ]
        left = [_count("left to deliver", self.unsettled, expected=0)]
        return [publishing, failures, self._stream(), self._queue(), left]

    def _stream(self) -> list[Row]:
        read = self.stream
        is_identical = read.read_hash == read.source_hash
        return [
            _count("stream: records read", read.read, expected=self.source.records),
            _count("stream: lost", read.lost, expected=0),
            _count("stream: read twice", read.duplicated, expected=0),
            _count("stream: out of order within a key", read.out_of_order, expected=0),
            ("stream: hash of the source", read.source_hash[:16], None),
            ("stream: hash of what was read", read.read_hash[:16], is_identical),
        ]

    def _queue(self) -> list[Row]:
        work = self.work
        letters = self.dead_letters
        are_planted = Counter(letters) == Counter(POISON)
        return [
            _count("queue: records processed", work.processed, expected=self.source.records),
            _count("queue: given to two live workers", work.held_by_another, expected=0),
            ("queue: done again for the killed worker", f"{work.again:,}", None),
            (f"queue: dead letters, {len(POISON)} planted", f"{len(letters):,}", are_planted),
        ]


def _count(label: str, count: int, *, expected: int) -> Row:
    return label, f"{count:,}", count == expected


def all_is_good(sections: list[list[Row]]) -> bool:
    """Returns whether no row is wrong, which decides the exit code."""
    return all(good is not False for rows in sections for _, _, good in rows)
