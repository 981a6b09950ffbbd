"""What a ProduceRequest is refused for before its batch is looked at."""

from __future__ import annotations

import pytest

from node.metadata.model import Topic
from node.produce.service import check_request
from node.rpc.errors import RequestRefused
from node.v1 import wire_pb2 as wire

TOPIC = Topic(
    number=1,
    topic_id="t1-x",
    name="default/t",
    partitions=3,
    replication_factor=1,
    settings=b"",
    settings_version=1,
    created_at_ms=0,
    group_ids=(2, 3, 4),
    partition_epoch=3,
)


def test_a_partition_chosen_by_an_older_slot_map_is_refused() -> None:
    with pytest.raises(RequestRefused) as caught:
        check_request(wire.ProduceRequest(batch=b"", partition=1, partition_epoch=2), TOPIC)
    assert caught.value.reason == "STALE_PARTITIONS"


def test_the_present_slot_map_or_none_is_fine() -> None:
    for epoch in (3, None, 0):  # some libraries send zeros of absent fields
        check_request(wire.ProduceRequest(batch=b"", partition=1, partition_epoch=epoch), TOPIC)
    # The node itself chooses the partition then.
    check_request(wire.ProduceRequest(batch=b"", partition_epoch=2), TOPIC)
