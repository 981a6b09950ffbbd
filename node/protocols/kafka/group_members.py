"""Serves JoinGroup, SyncGroup, Heartbeat and LeaveGroup, which are the classic group protocol.

Members exchange metadata and assignments as opaque bytes, but the broker needs the topics in them
for rights and subscriptions. Later versions of both formats only add fields, so a prefix is read.
As in Kafka, bytes that do not parse are passed on and name no topics.

    metadata:   version, [topic], user data, and from version 1 on the owned [topic, [partition]]
    assignment: version, [topic, [partition]], user data
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from kafka.protocol.consumer import group as wire

from node.api.topics.groups import (
    CONSUMER_PROTOCOL_TYPE,
    GROUP_PROTOCOLS_MAX,
    GROUP_TOPICS_MAX,
    Failure,
    GroupAssignment,
    GroupError,
    GroupJoin,
    GroupJoined,
    GroupRefused,
    GroupSync,
    MemberClaim,
)
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.group_errors import FAILURES, group_code
from node.protocols.kafka.names import kafka_name, topic_name
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute

# Larger assignments are passed on without being read, and listings do not show their partitions.
_PARSED_BYTES_MAX = 1 << 20
_NAME_BYTES = 4  # Metadata and assignments can name a topic in about this many bytes.

_VERSION = struct.Struct(">h")
_SHORT = struct.Struct(">H")
_COUNT = struct.Struct(">i")
_OWNED_PER_TOPIC_MAX = 1_024

_FIRST_BATCHED_LEAVE_VERSION = 3
# The versions of JoinGroup that introduced a feature.
_FIRST_MEMBER_ID_REQUIRED_VERSION = 4
_FIRST_NULL_PROTOCOL_VERSION = 7
_FIRST_SKIP_ASSIGNMENT_VERSION = 9


class KafkaGroupMembers(KafkaModule):
    """Translates the classic group protocol."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.JoinGroupRequest, 0, 9, self._join, cancels_on_close=True)
        yield KafkaRoute(wire.SyncGroupRequest, 0, 5, self._sync, cancels_on_close=True)
        yield KafkaRoute(wire.HeartbeatRequest, 0, 4, self._heartbeat)
        yield KafkaRoute(wire.LeaveGroupRequest, 0, 5, self._leave)

    async def _join(self, call: KafkaCall, request: Any) -> Any:
        try:
            join = await _join_of(call, request)
            joined = await self._groups.join(request.group_id, join, call.context)
        except FAILURES as why:
            given_id = why.member_id if isinstance(why, GroupRefused) else ""
            return wire.JoinGroupResponse(
                error_code=group_code(call, why),
                generation_id=-1,
                protocol_name=None if call.version >= _FIRST_NULL_PROTOCOL_VERSION else "",
                leader="",
                member_id=given_id or request.member_id,
                members=[],
            )
        return _join_response(joined, call.version)

    async def _sync(self, call: KafkaCall, request: Any) -> Any:
        given = {one.member_id: bytes(one.assignment) for one in request.assignments}
        is_parsed = sum(map(len, given.values())) <= _PARSED_BYTES_MAX
        assignments = {}
        for member_id, data in given.items():
            assignments[member_id] = (
                parse_assignment(data) if is_parsed else GroupAssignment(data=data, is_unread=True)
            )
            await pause_if_due()
        sync = GroupSync(
            claim=_claim(request),
            assignments=assignments,
            protocol_type=request.protocol_type,
            protocol=request.protocol_name,
        )
        try:
            synced = await self._groups.sync(request.group_id, sync, call.context)
        except FAILURES as why:
            code = KafkaCode.REBALANCE_IN_PROGRESS if _is_loading(why) else group_code(call, why)
            return wire.SyncGroupResponse(error_code=code, assignment=b"")
        partitions = synced.partitions  # set if the coordinator, not a member, has assigned them
        return wire.SyncGroupResponse(
            error_code=0,
            protocol_type=synced.protocol_type,
            protocol_name=synced.protocol,
            assignment=synced.assignment if partitions is None else encode_assignment(partitions),
        )

    async def _heartbeat(self, call: KafkaCall, request: Any) -> Any:
        try:
            await self._groups.heartbeat(request.group_id, _claim(request), call.context)
        except FAILURES as why:
            if not _is_loading(why):
                return wire.HeartbeatResponse(error_code=group_code(call, why))
        return wire.HeartbeatResponse(error_code=0)

    async def _leave(self, call: KafkaCall, request: Any) -> Any:
        is_single = call.version < _FIRST_BATCHED_LEAVE_VERSION
        if is_single:
            claims = [MemberClaim(request.member_id)]
        else:
            claims = await call.rows(
                MemberClaim(one.member_id, one.group_instance_id) for one in request.members
            )
        try:
            errors = await self._groups.leave(request.group_id, claims, call.context)
        except FAILURES as why:
            return wire.LeaveGroupResponse(error_code=group_code(call, why), members=[])
        codes = [group_code(call, error and GroupRefused(error)) for error in errors]
        row = wire.LeaveGroupResponse.MemberResponse
        members = [
            row(member_id=claim.member_id, group_instance_id=claim.instance_id, error_code=code)
            for claim, code in zip(claims, codes, strict=True)
        ]
        return wire.LeaveGroupResponse(error_code=codes[0] if is_single else 0, members=members)


def _is_loading(why: Failure) -> bool:
    """Kafka never sends this code for SyncGroup or Heartbeat, so clients do not handle it."""
    return isinstance(why, GroupRefused) and why.error is GroupError.COORDINATOR_LOAD_IN_PROGRESS


def _claim(request: Any) -> MemberClaim:
    return MemberClaim(request.member_id, request.group_instance_id, request.generation_id)


async def _join_of(call: KafkaCall, request: Any) -> GroupJoin:
    protocols = {one.name: bytes(one.metadata) for one in request.protocols}
    is_consumer = request.protocol_type == CONSUMER_PROTOCOL_TYPE
    is_parsed = is_consumer and len(protocols) <= GROUP_PROTOCOLS_MAX
    parsed_metadata = list(protocols.values()) if is_parsed else []
    topics: set[str] = set()
    for metadata in parsed_metadata:
        topics.update(subscribed_topics(metadata))
        if len(topics) > GROUP_TOPICS_MAX:
            text = f"a consumer group can use {GROUP_TOPICS_MAX} topics at most"
            raise RequestRefused("QUOTA", text)
        await pause_if_due()
    rebalance_ms = request.rebalance_timeout_ms
    return GroupJoin(
        member_id=request.member_id,
        instance_id=request.group_instance_id,
        client_id=call.client_id,
        client_host=call.context.client_host(),
        session_timeout_ms=request.session_timeout_ms,
        rebalance_timeout_ms=request.session_timeout_ms if rebalance_ms < 0 else rebalance_ms,
        protocol_type=request.protocol_type,
        protocols=protocols,
        topics=tuple(sorted(topics)),
        owned=owned_partitions(parsed_metadata[0]) if parsed_metadata else {},
        requires_member_id=call.version >= _FIRST_MEMBER_ID_REQUIRED_VERSION,
    )


def _join_response(joined: GroupJoined, version: int) -> Any:
    # A static leader that has restarted must not assign the partitions again. An older client
    # cannot be told so. It is given its former id as the leader's, and then acts as a follower.
    acts_as_follower = bool(joined.replaced_leader_id) and version < _FIRST_SKIP_ASSIGNMENT_VERSION
    return wire.JoinGroupResponse(
        error_code=0,
        generation_id=joined.generation,
        protocol_type=joined.protocol_type,
        protocol_name=joined.protocol,
        leader=joined.replaced_leader_id if acts_as_follower else joined.leader_id,
        skip_assignment=bool(joined.replaced_leader_id) and not acts_as_follower,
        member_id=joined.member_id,
        members=[
            wire.JoinGroupResponse.JoinGroupResponseMember(
                member_id=member.member_id,
                group_instance_id=member.instance_id,
                metadata=member.metadata,
            )
            for member in (() if acts_as_follower else joined.members)
        ],
    )


def subscribed_topics(metadata: bytes) -> tuple[str, ...]:
    """Returns the full names of the valid topics in the metadata of a protocol."""
    topics: set[str] = set()
    reader = _Reader(metadata)
    with suppress(struct.error):
        reader.number(_VERSION)
        topics.update(topic for topic, _ in reader.topics(has_partitions=False))
    return tuple(sorted(topics))


def owned_partitions(metadata: bytes) -> dict[str, frozenset[int]]:
    """Returns what a member still reads. Its metadata has that from version 1 on."""
    reader = _Reader(metadata)
    with suppress(struct.error):
        if reader.number(_VERSION) >= 1:
            list(reader.topics(has_partitions=False))  # skips the subscribed topics
            reader.skip_user_data()
            # The cut bounds the work. No topic has that many partitions.
            owned = reader.topics(has_partitions=True)
            return {name: frozenset(found[:_OWNED_PER_TOPIC_MAX]) for name, found in owned}
    return {}


def parse_assignment(data: bytes) -> GroupAssignment:
    assignment = GroupAssignment(data=data)
    reader = _Reader(data)
    with suppress(struct.error):
        reader.number(_VERSION)
        for topic, partitions in reader.topics(has_partitions=True):
            assignment.topics.add(topic=topic, partitions=partitions)
        assignment.has_user_data = reader.skip_user_data() > 0
    return assignment


def encode_assignment(partitions: Mapping[str, frozenset[int]]) -> bytes:
    """Uses version 0, which every client reads, and no user data."""
    parts = [_VERSION.pack(0), _COUNT.pack(len(partitions))]
    for topic, numbers in sorted(partitions.items()):
        name = (kafka_name(topic) or topic).encode()
        parts += (_SHORT.pack(len(name)), name, _COUNT.pack(len(numbers)))
        parts.append(struct.pack(f">{len(numbers)}i", *sorted(numbers)))
    return b"".join((*parts, _COUNT.pack(-1)))


class _Reader:
    """Raises struct.error at bytes that do not parse."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def number(self, layout: struct.Struct) -> int:
        value: int = layout.unpack_from(self._data, self._at)[0]
        self._at += layout.size
        return value

    def skip_user_data(self) -> int:
        size = max(0, self.number(_COUNT))
        self._at += size
        return size

    def topics(self, *, has_partitions: bool) -> Iterator[tuple[str, tuple[int, ...]]]:
        # One topic above the limit suffices to refuse the member.
        for _ in range(min(self.number(_COUNT), GROUP_TOPICS_MAX + 1)):
            size = self.number(_SHORT)
            (name,) = struct.unpack_from(f"{size}s", self._data, self._at)
            self._at += size
            partitions: tuple[int, ...] = ()
            if has_partitions:
                length = self.number(_COUNT)
                partitions = struct.unpack_from(f">{length}i", self._data, self._at)
                self._at += 4 * length
            try:
                topic = topic_name(name.decode(errors="replace"))
            except RequestRefused:
                continue
            yield topic, partitions
