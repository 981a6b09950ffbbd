"""Defines what a coordinator needs from the state machine of a group of any type."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import ClassVar

from node.base.work.steps import Steps
from node.delivery.kafka_groups.model import (
    GroupDescription,
    GroupError,
    GroupRefused,
    GroupType,
    MemberClaim,
)
from node.v1.groups_pb2 import GroupRecord


class Machine(ABC):
    """Does no I/O, and raises GroupRefused for a request that it rejects.

    `changes` rises whenever `to_record` must be saved before a client learns the result. The
    owner calls `expire` when `due_ms` has passed.
    """

    group_type: ClassVar[GroupType]

    changes: int
    due_ms: int
    protocol_type: str
    members: Mapping[str, object]  # by member id

    @abstractmethod
    def __init__(self, record: GroupRecord, now_ms: int) -> None:
        """Gives every member a full session timeout. It must not modify the record."""

    @classmethod
    @abstractmethod
    def loading_steps(cls, record: GroupRecord, now_ms: int) -> Steps[Machine]:
        """Does what the constructor does for a record with members."""

    @abstractmethod
    def to_record(self) -> GroupRecord:
        """Returns the generation, the members and their topics. The owner adds the group's name,
        owner, type and used topics, and writes only the members that have changed."""

    @abstractmethod
    def encoding_steps(self) -> Steps[None]:
        """Does the costly part of the next `to_record`. The group may change between the steps."""

    @abstractmethod
    def describe(self, name: str) -> GroupDescription: ...

    @abstractmethod
    def active_topics(self) -> set[str]:
        """Returns the topics that the members subscribe to."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The bytes that count against the memory limits."""

    @property
    def is_idle(self) -> bool:
        """Whether the group can be dropped from memory once it is saved."""
        return not self.members

    @abstractmethod
    def expire(self, now_ms: int) -> None:
        """Applies the timeouts that have passed, and sets `due_ms`. A large group may remove only
        some of its members, and then stays due."""

    @abstractmethod
    def leave(self, claim: MemberClaim, now_ms: int) -> None:
        """Removes a member, also on an operator's request, which has only the member's id."""

    def check_commit(self, claim: MemberClaim, now_ms: int) -> None:
        """Raises GroupRefused unless the caller may commit offsets."""
        raise GroupRefused(GroupError.GROUP_ID_NOT_FOUND, "the group is not a consumer group")

    def check_staging(self, claim: MemberClaim, now_ms: int) -> None:
        """Raises GroupRefused unless the caller may commit offsets in a transaction."""
        self.check_commit(claim, now_ms)

    def forget_promises(self, member_id: str | None = None) -> None:  # noqa: B027
        """Stops waiting for one member id that has not been used yet, or for all."""

    def refuse_waiting(self, error: GroupError, now_ms: int) -> None:  # noqa: B027
        """Answers the requests that wait for other members."""
