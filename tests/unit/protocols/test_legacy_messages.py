"""Current requests are never mistaken for those of b8c6abc."""

from __future__ import annotations

from itertools import product

from node.protocols.grpc import legacy_messages
from quorumq.v1 import admin_pb2
from quorumq.v1 import messaging_pb2 as pb

STARTS = [None, {}, {"earliest": {}}, {"latest": {}}] + [
    {field: value} for field in ("offset", "time_ms") for value in (0, 1, 2**40)
]
IDS = (None, "", "s1-0123456789ab", "unknown", "é")


def test_current_reads_and_offset_queries_are_unchanged() -> None:
    for start, count, flag in product(STARTS, range(3), (0, 1)):
        partitions = [{"partition": number, "start": start} for number in range(count)]
        read = pb.ReadRequest(
            topic="t",
            start=start,
            partitions=partitions,
            max_records=flag,
            follow=bool(flag),
            accept_codecs=[1] * flag,
        )
        assert legacy_messages.decode_read(read.SerializeToString()) == read
        query = admin_pb2.ListOffsetsRequest(topic="t", queries=partitions)
        assert legacy_messages.decode_list_offsets(query.SerializeToString()) == query


def test_current_position_requests_are_unchanged() -> None:
    for subscription_id, count in product(IDS, range(3)):
        names = {"topic": "t", "subscription": "s", "subscription_id": subscription_id}
        commit = pb.CommitRequest(**names, positions=[{"partition": n} for n in range(count)])
        assert legacy_messages.decode_commit(commit.SerializeToString()) == commit
        query = pb.GetPositionsRequest(**names, partitions=range(count))
        assert legacy_messages.decode_get_positions(query.SerializeToString()) == query
