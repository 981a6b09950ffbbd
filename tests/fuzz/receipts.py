"""Fuzzes the receipts by which pulled records are settled."""

from __future__ import annotations

from zlib import crc32

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.receipts import receipts_of, subscription_of, without_receipts
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb
from tests.fuzz.target import FuzzTarget


def check_receipt(data: bytes) -> bool:
    """The input is a receipt. The fuzzer cannot guess a checksum, so one is also appended."""
    text = data.decode(errors="ignore")
    accepted = [_check(text), _check(f"{text}{crc32(text.encode()):08x}")]
    return any(accepted)


def _check(receipt: str) -> bool:
    try:
        subscription_id = subscription_of(receipt, "receipt")
    except RequestRefused as error:
        reason = error.reason
    else:
        settlement = pb.Settlement(receipts=[receipt])
        (named,) = without_receipts(settlement, subscription_id, "settlement")
        (offsets,) = named.ranges
        assert offsets.first == offsets.last
        numbers = [int(part, 16) for part in receipt.split(".")[1:4]]
        assert numbers == [named.partition, named.lease_id, offsets.first]
        return True
    assert reason == "BAD_REQUEST"
    return False


def _seeds() -> list[bytes]:
    ranges = [wire.DeliveryRange(first=first, last=first) for first in (0, 2**53 - 1)]
    delivery = wire.Delivery(partition=999, lease_id=2**40, ranges=ranges)
    receipts = [receipt.encode() for receipt in receipts_of("aB3-x_9", delivery)]
    return [*receipts, *(receipt[:-8] for receipt in receipts)]


RECEIPT = FuzzTarget(check_receipt, _seeds)
