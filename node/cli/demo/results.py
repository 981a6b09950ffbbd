"""What came out of it, held against what quorumq promises."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from node.cli.demo.outage import Acknowledgements
from node.cli.demo.source import POISON, Source
from node.cli.demo.tally import Work
from node.cli.demo.verify import Verdict

# What, the value, and whether it is as it must be; None = a figure without a must.
Row = tuple[str, str, bool | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Results:
    """`stream`: what the members of the stream subscription read. `unsettled`: records that a
    subscription still has to deliver or to hear of. `seconds`: publishing took so long.
    `killed`: which one, by what it was."""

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
        records, acknowledgements = self.source.records, self.acknowledgements
        p50_ms, p99_ms = acknowledgements.percentile_ms(50), acknowledgements.percentile_ms(99)
        gap_ms = acknowledgements.longest_gap_ms()
        return [
            [
                ("records published", f"{records:,} ({self.source.bytes / 1e6:.1f} MB)", None),
                ("rate", f"{records / self.seconds:,.0f} records/s", None),
                (
                    "time to an acknowledgement, p50",
                    f"{p50_ms:.1f} ms",
                    None,
                ),
                (
                    "time to an acknowledgement, p99",
                    f"{p99_ms:.1f} ms",
                    None,
                ),
            ],
            [
                *((f"killed: {what}", which, None) for what, which in self.killed.items()),
                (
                    "without a leader, at most",
                    f"{gap_ms:.0f} ms",
                    None,
                ),
                (
                    "replicas in sync at the end",
                    f"{self.in_sync} of {self.replicas}",
                    self.in_sync == self.replicas,
                ),
            ],
            self._stream(),
            self._queue(),
            [("left to deliver", f"{self.unsettled:,}", self.unsettled == 0)],
        ]

    def _stream(self) -> list[Row]:
        read = self.stream
        return [
            ("stream: records read", f"{read.read:,}", read.read == self.source.records),
            ("stream: lost", f"{read.lost:,}", read.lost == 0),
            ("stream: read twice", f"{read.duplicated:,}", read.duplicated == 0),
            ("stream: out of order within a key", f"{read.out_of_order:,}", not read.out_of_order),
            ("stream: hash of the source", read.source_hash[:16], None),
            (
                "stream: hash of what was read",
                read.read_hash[:16],
                read.read_hash == read.source_hash,
            ),
        ]

    def _queue(self) -> list[Row]:
        work, letters = self.work, self.dead_letters
        return [
            (
                "queue: records processed",
                f"{work.processed:,}",
                work.processed == self.source.records,
            ),
            (
                "queue: given to two live workers",
                f"{work.held_by_another:,}",
                work.held_by_another == 0,
            ),
            ("queue: done again for the killed worker", f"{work.again:,}", None),
            (
                f"queue: dead letters, {len(POISON)} planted",
                f"{len(letters):,}",
                Counter(letters) == Counter(POISON),
            ),
        ]


def all_is_good(sections: list[list[Row]]) -> bool:
    """What the exit status says: no row is wrong."""
    return all(good is not False for rows in sections for _, _, good in rows)
