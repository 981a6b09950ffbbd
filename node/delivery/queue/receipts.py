"""Encodes and parses receipts, the strings that settle the records of a Pull. A receipt holds
everything that a settlement needs, and is fenced by its lease id."""

from __future__ import annotations

import re
from itertools import groupby
from zlib import crc32

from node.base.rpc.errors import bad_request
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

RECEIPT_BYTES_MAX = 80  # in a message
_HEX = "([0-9a-f]{1,14})"
_RECEIPT = re.compile(rf"(([\w-]+)\.([0-9a-f]{{1,4}})\.{_HEX}\.{_HEX}\.)([0-9a-f]{{8}})")


def receipts_of(subscription_id: str, delivery: wire.Delivery) -> list[str]:
    """Returns one for each record. The checksum keeps a truncated one from naming another."""
    head = f"{subscription_id}.{delivery.partition:x}.{delivery.lease_id:x}."
    head_crc = crc32(head.encode())
    ends = [
        f"{offset:x}."
        for leased in delivery.ranges
        for offset in range(leased.first, leased.last + 1)
    ]
    return [f"{head}{end}{crc32(end.encode(), head_crc):08x}" for end in ends]


def subscription_of(receipt: str, name: str) -> str:
    """Returns the subscription id. Raises RequestRefused."""
    return _parsed(receipt, name)[0]


def without_receipts(
    settlement: pb.Settlement, subscription_id: str, name: str
) -> tuple[pb.Settlement, ...]:
    """Converts receipts to leases and offsets, with one result for each. Raises RequestRefused."""
    if settlement.partition or settlement.lease_id or settlement.ranges:
        raise bad_request(f"{name}.receipts", "stand in place of partition, lease_id and ranges")
    parsed = []
    for number, receipt in enumerate(settlement.receipts):
        place = f"{name}.receipts[{number}]"
        of_subscription, *numbers = _parsed(receipt, place)
        if of_subscription != subscription_id:
            raise bad_request(place, "is of another subscription than the request")
        parsed.append(numbers)
    found = []
    action = pb.Settlement()
    action.CopyFrom(settlement)
    action.ClearField("receipts")
    for (partition, lease_id), receipts in groupby(parsed, lambda numbers: numbers[:2]):
        ranges = [pb.OffsetRange(first=offset, last=offset) for *_, offset in receipts]
        # Extend has one result for all its ranges, but each receipt needs its own.
        parts = [[one] for one in ranges] if settlement.HasField("extend") else [ranges]
        for part in parts:
            by_lease = pb.Settlement(partition=partition, lease_id=lease_id, ranges=part)
            by_lease.MergeFrom(action)
            found.append(by_lease)
    return tuple(found)


def _parsed(receipt: str, name: str) -> tuple[str, int, int, int]:
    """Returns the subscription id, the partition, the lease id and the offset."""
    found = _RECEIPT.fullmatch(receipt)
    if found is None or int(found[6], 16) != crc32(found[1].encode()):
        raise bad_request(name, "has an invalid receipt. Pass it exactly as Pull returned it")
    return found[2], int(found[3], 16), int(found[4], 16), int(found[5], 16)
