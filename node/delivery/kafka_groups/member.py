"""Holds what a coordinator knows about one member of a classic Kafka group.

A JoinGroup or SyncGroup may wait for other members. Meanwhile the member keeps the callback that
answers it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from node.delivery.kafka_groups.epoch_member import member_record
from node.delivery.kafka_groups.model import (
    GroupError,
    GroupJoin,
    GroupJoined,
    GroupRefused,
    GroupSynced,
    MemberDescription,
)
from node.v1.groups_pb2 import GroupAssignment, GroupMemberRecord

JoinReply = Callable[[GroupJoined | GroupRefused], None]
SyncReply = Callable[[GroupSynced | GroupRefused], None]


@dataclass(slots=True)
class GroupMember:
    """A member of a classic group. It does not expire while it waits for a reply, because it sends
    no heartbeats then."""

    member_id: str
    request: GroupJoin
    heard_at_ms: int
    assignment: GroupAssignment = field(default_factory=GroupAssignment)
    join_reply: JoinReply | None = None
    sync_reply: SyncReply | None = None
    has_synced: bool = True
    # The epoch that it had in a consumer group, which counts until the next generation.
    carried_epoch: int | None = None
    record: GroupMemberRecord | None = None  # caches `to_record` until the member changes

    @classmethod
    def from_record(cls, record: GroupMemberRecord, protocol_type: str, now_ms: int) -> GroupMember:
        request = GroupJoin(
            instance_id=record.instance_id if record.HasField("instance_id") else None,
            client_id=record.client_id,
            client_host=record.client_host,
            session_timeout_ms=record.session_timeout_ms,
            rebalance_timeout_ms=record.rebalance_timeout_ms,
            protocol_type=protocol_type,
            protocols={protocol.name: protocol.metadata for protocol in record.protocols},
            topics=tuple(record.topics),
        )
        member = cls(record.member_id, request, now_ms)
        member.assignment.CopyFrom(record.assignment)
        return member

    def to_record(self) -> GroupMemberRecord:
        if self.record is None:
            self.record = member_record(self.member_id, self.request, self.request.topics)
            self.record.assignment.CopyFrom(self.assignment)
        return self.record

    def describe(self, protocol: str | None) -> MemberDescription:
        """Leaves out the metadata and the assignment if there is no protocol."""
        return MemberDescription(
            member_id=self.member_id,
            instance_id=self.request.instance_id,
            client_id=self.request.client_id,
            client_host=self.request.client_host,
            metadata=b"" if protocol is None else self.request.protocols[protocol],
            assignment=b"" if protocol is None else self.assignment.data,
        )

    @property
    def size(self) -> int:
        return self.request.size + self.assignment.ByteSize()

    @property
    def expires_at_ms(self) -> int | None:
        if self.join_reply is not None or self.sync_reply is not None:
            return None
        return self.heard_at_ms + self.request.session_timeout_ms

    def answer_join(self, result: GroupJoined | GroupRefused, now_ms: int) -> None:
        reply, self.join_reply = self.join_reply, None
        if reply is not None:
            self.heard_at_ms = now_ms
            reply(result)

    def answer_sync(self, result: GroupSynced | GroupRefused, now_ms: int) -> None:
        reply, self.sync_reply = self.sync_reply, None
        if reply is not None:
            self.heard_at_ms = now_ms
            reply(result)

    def refuse_waiting(self, error: GroupError, now_ms: int) -> None:
        self.answer_join(GroupRefused(error), now_ms)
        self.answer_sync(GroupRefused(error), now_ms)
