"""Words what an operator can do about a failing record that holds back a stream subscription."""

from __future__ import annotations

import shlex

from quorumq.v1.admin_pb2 import BlockingRecord


def position_of(record: BlockingRecord) -> str:
    return f"{record.partition}:{record.offset}"


def blocking_remedy(topic: str, subscription: str, record: BlockingRecord) -> str:
    """Returns sentences without a final period. They omit the reason, which may quote a body."""
    arguments = shlex.join([topic, subscription, position_of(record)])
    skip = f"skip the record with `quorumq record cancel {arguments}`"
    if not record.is_given_up:
        return f"Fix the consumer, or {skip}"
    cause = record.dead_letter_wait_reason or "it moves only while a consumer has the partition"
    return f"Its dead letter is not stored yet: {cause}. Repair that, or {skip}"
