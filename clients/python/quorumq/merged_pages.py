"""Combines the pages of a search or of a dead-letter summary into one response."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from quorumq.v1 import admin_pb2 as pb

_EXAMPLES_MAX = 10


def merged_trace(pages: Sequence[pb.TraceRecordResponse]) -> pb.TraceRecordResponse:
    """Lists each record once, although a match may be the original of one on an earlier page."""
    traces = {_position(trace): trace for page in pages for trace in page.traces}
    originals = {_position(trace): trace for page in pages for trace in page.originals}
    return pb.TraceRecordResponse(
        traces=traces.values(),
        originals=[trace for position, trace in originals.items() if position not in traces],
        scanned=_merged_ranges(part for page in pages for part in page.scanned),
        next_page_token=pages[-1].next_page_token,
        from_dedup_window=pages[0].from_dedup_window,
    )


def merged_summary(
    pages: Sequence[pb.SummarizeDeadLettersResponse],
) -> pb.SummarizeDeadLettersResponse:
    """Adds up the groups, and puts the largest first."""
    groups: dict[tuple[str, str, str], pb.DeadLetterGroup] = {}
    for group in (group for page in pages for group in page.groups):
        known = groups.setdefault(
            (group.source_topic, group.source_subscription, group.reason), group
        )
        if known is not group:
            known.record_count += group.record_count
            known.first_at_ms = min(known.first_at_ms, group.first_at_ms)
            known.last_at_ms = max(known.last_at_ms, group.last_at_ms)
            known.examples.extend(group.examples[: _EXAMPLES_MAX - len(known.examples)])
    largest_first = sorted(groups.values(), key=lambda group: -group.record_count)
    return pb.SummarizeDeadLettersResponse(
        groups=largest_first,
        letters=[letter for page in pages for letter in page.letters],
        ungrouped_records=sum(page.ungrouped_records for page in pages),
        other_records=sum(page.other_records for page in pages),
        scanned=_merged_ranges(part for page in pages for part in page.scanned),
        next_page_token=pages[-1].next_page_token,
    )


def _position(trace: pb.RecordTrace) -> tuple[str, int, int]:
    return trace.topic, trace.partition, trace.offset


def _merged_ranges(parts: Iterable[pb.ScannedRange]) -> list[pb.ScannedRange]:
    """Returns one range for each partition."""
    ranges: dict[int, pb.ScannedRange] = {}
    for part in parts:
        known = ranges.setdefault(part.partition, part)
        if known is part:
            continue
        if part.HasField("error"):
            known.error.CopyFrom(part.error)
        else:
            known.first_offset = min(known.first_offset, part.first_offset)
            known.end_offset = max(known.end_offset, part.end_offset)
            known.scanned_records += part.scanned_records
            known.remaining_records = part.remaining_records
    return list(ranges.values())
