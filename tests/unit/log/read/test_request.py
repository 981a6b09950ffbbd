"""What a ReadRequest is refused for before anything is sent."""

from __future__ import annotations

from typing import Any

import pytest

from node.base.rpc.errors import RequestRefused
from node.log.read.offsets import check_queries
from node.log.read.request import MESSAGE_BYTES, ReceiveLimits, check_limits, check_partitions
from node.store.metadata.topics.model import Topic
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import records_pb2

TOPIC = Topic(
    number=1,
    topic_id="t1-0",
    name="default/t",
    partitions=3,
    replication_factor=1,
    settings=b"",
    settings_version=1,
    created_at_ms=0,
    group_ids=(2, 3, 4),
)
TOO_LARGE = 2**53


def violated(refused: RequestRefused) -> list[str]:
    return [violation.field for violation in refused.error.field_violations]


def test_defaults() -> None:
    assert check_limits(pb.ReadRequest()) == ReceiveLimits(MESSAGE_BYTES, accepts_zstd=False)
    earliest = pb.StartPosition(earliest={})
    everything = [pb.ReadPartition(partition=n, start=earliest) for n in range(3)]
    assert check_partitions(pb.ReadRequest(), TOPIC) == everything


def test_what_a_reader_takes() -> None:
    request = pb.ReadRequest(max_message_bytes=65_536, accept_codecs=[records_pb2.CODEC_ZSTD])
    assert check_limits(request) == ReceiveLimits(65_536, accepts_zstd=True)
    assert check_limits(pb.ReadRequest(max_message_bytes=67_108_864)).message_bytes_max == 1 << 26


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"max_message_bytes": 65_535}, "max_message_bytes"),
        ({"max_message_bytes": 67_108_865}, "max_message_bytes"),
        ({"max_records": TOO_LARGE}, "max_records"),
        ({"max_bytes": TOO_LARGE}, "max_bytes"),
        ({"accept_codecs": [1, 0]}, "accept_codecs[1]"),
    ],
)
def test_limits_out_of_range(fields: dict[str, Any], field: str) -> None:
    with pytest.raises(RequestRefused) as caught:
        check_limits(pb.ReadRequest(**fields))
    assert (caught.value.reason, violated(caught.value)) == ("BAD_REQUEST", [field])


@pytest.mark.parametrize(
    ("fields", "feature"), [({"accept_codecs": [7]}, "codec_7"), ({"by": 9}, "time_by_9")]
)
def test_values_that_are_not_known_here_are_refused_by_name(
    fields: dict[str, Any], feature: str
) -> None:
    with pytest.raises(RequestRefused) as caught:
        check_limits(pb.ReadRequest(**fields))
    assert caught.value.reason == "FEATURE_NOT_ENABLED"
    assert caught.value.error.feature == feature


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"partition": 0}, "partition"),
        ({"partition": 1, "start": {}}, "start"),
        ({"partition": 1, "start": {"time_ms": -1}}, "start.time_ms"),
        ({"partition": 1, "start": {"time_ms": TOO_LARGE}}, "start.time_ms"),
        ({"partition": 1, "start": {"offset": TOO_LARGE}}, "start.offset"),
        ({"partition": 1, "until_offset": TOO_LARGE}, "until_offset"),
        ({"partition": 1, "start": {"offset": 5}, "until_offset": 4}, "until_offset"),
        ({"partition": 1, "until_offset": 2}, "until_offset"),
    ],
)
def test_partitions_that_make_no_sense(fields: dict[str, Any], field: str) -> None:
    request = pb.ReadRequest(
        start={"offset": 3}, partitions=[pb.ReadPartition(partition=0), pb.ReadPartition(**fields)]
    )
    with pytest.raises(RequestRefused) as caught:
        check_partitions(request, TOPIC)
    assert caught.value.reason == "BAD_REQUEST"
    assert violated(caught.value) == [f"partitions[1].{field}"]


def test_a_partition_that_is_not_there() -> None:
    request = pb.ReadRequest(partitions=[pb.ReadPartition(partition=3)])
    with pytest.raises(RequestRefused) as caught:
        check_partitions(request, TOPIC)
    assert caught.value.reason == "PARTITION_NOT_FOUND"
    assert violated(caught.value) == ["partitions[0].partition"]


def test_every_start_that_makes_sense() -> None:
    starts: list[dict[str, Any]] = [
        {"start": {"offset": 5}, "until_offset": 5},
        {"start": {"time_ms": 0}},
        {"start": {"latest": {}}, "until_offset": 0},
    ]
    wanted = [pb.ReadPartition(partition=n, **fields) for n, fields in enumerate(starts)]
    assert check_partitions(pb.ReadRequest(partitions=wanted), TOPIC) == wanted


def test_one_start_holds_for_all_partitions_that_name_none() -> None:
    latest = pb.StartPosition(latest={})
    everything = check_partitions(pb.ReadRequest(start=latest), TOPIC)
    assert [(w.partition, w.start) for w in everything] == [(n, latest) for n in range(3)]
    own = pb.ReadPartition(partition=2, start={"offset": 7})
    request = pb.ReadRequest(start=latest, partitions=[own, pb.ReadPartition(partition=0)])
    assert check_partitions(request, TOPIC) == [own, pb.ReadPartition(partition=0, start=latest)]


def test_a_start_that_is_not_known_here_is_refused_and_not_taken_for_the_default() -> None:
    newer = pb.StartPosition.FromString(b"\xf8\x01\x05")  # field 31
    with pytest.raises(RequestRefused) as caught:
        check_partitions(pb.ReadRequest(start=newer), TOPIC)
    assert caught.value.reason == "FEATURE_NOT_ENABLED"


@pytest.mark.parametrize(("start", "field"), [({}, ""), ({"time_ms": -1}, ".time_ms")])
def test_offset_queries_that_make_no_sense(start: dict[str, Any], field: str) -> None:
    queries = [admin.OffsetQuery(partition=0), admin.OffsetQuery(partition=1, start=start)]
    with pytest.raises(RequestRefused) as caught:
        check_queries(queries, pb.TIME_BY_APPENDED)
    assert violated(caught.value) == [f"queries[1].start{field}"]
