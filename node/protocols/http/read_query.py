"""Parses the query string of `GET /topics/{topic}/records`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from node.base.rpc.errors import bad_request
from node.protocols.http import json_input
from node.protocols.http.json_input import NUMBER_MAX, UINT32_MAX
from node.protocols.http.record_format import ENCODINGS
from quorumq.v1 import messaging_pb2 as pb

PAGE_PARTITIONS_MAX = 1_000
PAGE_RECORDS, PAGE_RECORDS_MAX = 100, 1_000
PAGE_BYTES, PAGE_BYTES_MAX = 1 << 20, 4 << 20
# A record of this size is still returned alone. The API skips larger ones and reports them.
MESSAGE_BYTES_MAX = 9 << 20

_PARAMETERS = ("start", "start_time_ms", "offsets", "max_records", "max_bytes", "encoding")


@dataclass(frozen=True, slots=True, kw_only=True)
class PageQuery:
    """Describes the page that a client asks for."""

    partitions: list[int]  # Empty means all.
    start: pb.StartPosition
    offsets: dict[int, int]  # These replace `start`.
    last: int  # If this is not 0, each partition starts so many offsets before its end.
    max_records: int
    max_bytes: int
    encoding: str

    def start_of(self, partition: int) -> pb.StartPosition:
        return pb.StartPosition(offset=self.offsets[partition]) if self.offsets else self.start


def parse_query(parameters: Iterable[tuple[str, str]]) -> PageQuery:
    """An empty parameter counts as absent. Raises RequestRefused."""
    given: dict[str, str] = {}
    partitions: dict[int, None] = {}
    for name, value in parameters:
        if name != "partition" and name not in _PARAMETERS:
            raise bad_request(json_input.field_path("", name), "is not a known parameter")
        if name in given:
            raise bad_request(name, "is given twice")
        if value and name == "partition":
            partitions[json_input.as_integer(value, name, 0, UINT32_MAX)] = None
        elif value:
            given[name] = value
    starts = [name for name in ("start", "start_time_ms", "offsets") if name in given]
    if len(starts) > 1 or (partitions and "offsets" in given):
        other = starts[0] if len(starts) > 1 else "partition"
        raise bad_request(starts[-1], f"cannot be given together with {other}")
    offsets = _offsets(given["offsets"]) if "offsets" in given else {}
    start, last = _start(given)
    return PageQuery(
        partitions=list(offsets or partitions),
        start=start,
        offsets=offsets,
        last=last,
        max_records=json_input.as_integer(
            given.get("max_records", PAGE_RECORDS), "max_records", 1, PAGE_RECORDS_MAX
        ),
        max_bytes=json_input.as_integer(
            given.get("max_bytes", PAGE_BYTES), "max_bytes", 1, PAGE_BYTES_MAX
        ),
        encoding=json_input.as_choice(given.get("encoding", "text"), "encoding", ENCODINGS),
    )


def _start(given: dict[str, str]) -> tuple[pb.StartPosition, int]:
    if "start_time_ms" in given:
        time_ms = json_input.as_integer(given["start_time_ms"], "start_time_ms")
        return pb.StartPosition(time_ms=time_ms), 0
    start, earliest = given.get("start", "earliest"), pb.StartPosition(earliest=pb.Earliest())
    if start == "earliest":
        return earliest, 0
    if start == "latest":
        return pb.StartPosition(latest=pb.Latest()), 0
    if not start.removeprefix("-").isdigit():
        raise bad_request("start", "must be earliest, latest, an offset, or -N for the last N")
    number = json_input.as_integer(start, "start", -NUMBER_MAX)
    return (earliest, -number) if number < 0 else (pb.StartPosition(offset=number), 0)


def _offsets(text: str) -> dict[int, int]:
    offsets: dict[int, int] = {}
    for pair in text.split(",", PAGE_PARTITIONS_MAX):
        partition, colon, offset = pair.partition(":")
        if not colon or len(offsets) == PAGE_PARTITIONS_MAX:
            problem = f"must be 1 to {PAGE_PARTITIONS_MAX} pairs such as 0:17,1:4"
            raise bad_request("offsets", problem)
        number = json_input.as_integer(partition, "offsets", 0, UINT32_MAX)
        if number in offsets:
            raise bad_request("offsets", f"names partition {number} twice")
        offsets[number] = json_input.as_integer(offset, "offsets")
    return offsets
