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
# subscription.partition.lease.offset.checksum, where the first group is all before the checksum
_RECEIPT = re.compile(rf"(([\w-]+)\.([0-9a-f]{{1,4}})\.{_HEX}\.{_HEX}\.)([0-9a-f]{{8}})")


def receipts_of(subscription_id: str, delivery: wire.Delivery) -> list[str]:
    """Returns a receipt for each record. Its checksum keeps a truncated receipt from naming another
    record."""
    head = f"{subscription_id}.{delivery.partition:x}.{delivery.lease_id:x}."
    head_crc = crc32(head.encode())
    ends = [
        f"{offset:x}."
        for leased in delivery.ranges
        for offset in range(leased.first, leased.last + 1)
    ]
    return [f"{head}{end}{crc32(end.encode(), head_crc):08x}" for end in ends]


def subscription_of(receipt: str, name: str) -> str:
    """Returns the subscription id. Raises RequestRefused about the request field `name`."""
    subscription_id, *_ = _parsed(receipt, name)
    return subscription_id


def without_receipts(
    settlement: pb.Settlement, subscription_id: str, name: str
) -> tuple[pb.Settlement, ...]:
    """Converts receipts to leases and offsets, with one result for each. Raises RequestRefused."""
    if settlement.partition or settlement.lease_id or settlement.ranges:
        raise bad_request(f"{name}.receipts", "stand in place of partition, lease_id and ranges")
    parsed = []
    for number, receipt in enumerate(settlement.receipts):
        field_name = f"{name}.receipts[{number}]"
        of_subscription, *numbers = _parsed(receipt, field_name)
        if of_subscription != subscription_id:
            raise bad_request(field_name, "is of another subscription than the request")
        parsed.append(numbers)
    settlements = []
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
            settlements.append(by_lease)
    return tuple(settlements)


def _parsed(receipt: str, name: str) -> tuple[str, int, int, int]:
    """Returns the subscription id, the partition, the lease id and the offset."""
    if match := _RECEIPT.fullmatch(receipt):
        checked, subscription_id, partition, lease_id, offset, checksum = match.groups()
        if int(checksum, 16) == crc32(checked.encode()):
            return subscription_id, int(partition, 16), int(lease_id, 16), int(offset, 16)
    raise bad_request(name, "has an invalid receipt. Pass it exactly as Pull returned it")
