"""Converts between the messages of commit b8c6abc and the current ones.

Both use the package name quorumq.v1, but several fields were renumbered. A request is treated as
legacy only if it has a shape that no valid current request has. Decoders raise DecodeError.

Where field numbers collide, the same bytes are parsed as both a `legacy` and a current message.
Protobuf keeps unknown fields, so a legacy message need only declare those that have changed. In
Commit and GetPositions, the legacy list has the number of today's `subscription_id`.
"""

from __future__ import annotations

from copy import copy

from google.protobuf.message import DecodeError

from node.base.legacy_positions import start_position
from node.v1 import legacy_pb2 as legacy
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2
from quorumq.v1 import messaging_pb2 as pb

# An encoded CommitPosition begins with one of these tags. A subscription id begins with a letter.
_POSITION_TAGS = (b"\x08", b"\x10", b"\x18", b"\x22")
# Longer lists are left untranslated, and then rejected. A topic has at most this many partitions.
_ITEMS_MAX = 1_000


def decode_read(data: bytes) -> pb.ReadRequest | legacy.LegacyReadRequest:
    """A legacy request keeps its type, because its responses must be converted as well."""
    old = legacy.LegacyReadRequest.FromString(data)
    if old.accept_codecs or old.max_records or len(old.partitions) > 1:
        return old
    # The current `start` has the same field number, and looks like a partition with one field.
    for partition in old.partitions:
        if len(partition.ListFields()) > 1 or partition.earliest or partition.latest:
            return old
    return pb.ReadRequest.FromString(data)


def read_request(old: legacy.LegacyReadRequest) -> pb.ReadRequest:
    request = pb.ReadRequest(
        topic=old.topic,
        topic_id=old.topic_id if old.HasField("topic_id") else None,
        max_records=old.max_records,
        max_bytes=old.max_bytes,
        max_message_bytes=old.max_message_bytes,
        follow=old.follow,
        accept_codecs=sorted(set(old.accept_codecs)),  # type: ignore[arg-type]
        by=old.by,  # type: ignore[arg-type]
    )
    for partition in old.partitions:
        until = partition.until_offset if partition.HasField("until_offset") else None
        request.partitions.add(
            partition=partition.partition, start=start_position(partition), until_offset=until
        )
    return request


def read_response(response: wire.ReadResponse) -> wire.ReadResponse:
    """Reports skipped records and failed partitions as a status, the only form b8c6abc knows."""
    if response.HasField("record_skipped"):
        skipped = response.record_skipped
        status = legacy.LegacyPartitionStatus(
            partition=skipped.partition,
            error=skipped.error.SerializeToString(),
            offset=skipped.offset,
            next_offset=skipped.next_offset,
        )
    elif response.end_of_partition.HasField("error"):
        end = response.end_of_partition
        status = legacy.LegacyPartitionStatus(
            partition=end.partition, error=end.error.SerializeToString()
        )
    else:
        return response
    return wire.ReadResponse(status=wire.PartitionStatus.FromString(status.SerializeToString()))


def decode_list_offsets(data: bytes) -> admin_pb2.ListOffsetsRequest:
    """A legacy query has its position in fields of its own instead of in `start`."""
    request = admin_pb2.ListOffsetsRequest.FromString(data)
    if 0 < len(request.queries) <= _ITEMS_MAX and not request.queries[0].HasField("start"):
        for query in request.queries:
            start = start_position(legacy.LegacyOffsetQuery.FromString(query.SerializeToString()))
            if start is not None:
                query.CopyFrom(admin_pb2.OffsetQuery(partition=query.partition, start=start))
    return request


def decode_commit(data: bytes) -> pb.CommitRequest:
    old = legacy.LegacyCommitRequest.FromString(data)
    if len(old.positions) > _ITEMS_MAX or not any(
        position.startswith(_POSITION_TAGS) for position in old.positions
    ):
        return pb.CommitRequest.FromString(data)
    positions = [pb.CommitPosition.FromString(position) for position in old.positions]
    old.ClearField("positions")
    request = pb.CommitRequest.FromString(old.SerializeToString())
    if request.positions:  # Only a current request has positions under the current number.
        return pb.CommitRequest.FromString(data)
    request.positions.extend(positions)
    return request


def get_positions_request(data: bytes) -> pb.GetPositionsRequest:
    """Decodes a request that is known to be a legacy one."""
    old = legacy.LegacyGetPositionsRequest.FromString(data)
    partitions = old.partitions[:]
    old.ClearField("partitions")
    request = pb.GetPositionsRequest.FromString(old.SerializeToString())
    request.partitions.extend(partitions)
    return request


def decode_get_positions(data: bytes) -> pb.GetPositionsRequest:
    """Takes a `subscription_id` that is not printable for a legacy list of partitions."""
    try:
        request = pb.GetPositionsRequest.FromString(data)
    except DecodeError:  # partition numbers above 127 are not valid UTF-8
        return get_positions_request(data)
    if request.partitions or request.subscription_id.isprintable():
        return request
    return get_positions_request(data)


def dual_produce_response(response: wire.ProduceStreamResponse) -> wire.ProduceStreamResponse:
    """Returns a response that the libraries of b8c6abc and of later releases both read correctly.

    Field 9 was `error` and is now `leader`, so b8c6abc would take a rejected batch for a stored
    one, and a leader hint for an error. Here field 9 carries the error. Later libraries ignore a
    leader without an endpoint, so the error's text, which has the endpoint's number, is moved.
    """
    dual = wire.ProduceStreamResponse(produced=response.produced)
    produced = dual.produced
    outcome = legacy.LegacyProduceOutcome()
    if produced.HasField("leader"):
        outcome.leader = produced.leader.SerializeToString()
        produced.ClearField("leader")
    if produced.HasField("error"):
        error = copy(produced.error)
        error.ClearField("message")
        outcome.error.MergeFromString(error.SerializeToString())
        outcome.error.metadata["message"] = produced.error.message
    produced.MergeFromString(outcome.SerializeToString())
    return dual
