"""A group's membership (voters, learners and joint configurations) and its quorum calculations.

A configuration takes effect on each replica when its entry is appended (dissertation §4.1), and is
rolled back if that entry is truncated. RaftState keeps the short history that this requires.

Voters change by joint consensus (dissertation §4.3). While `voters_outgoing` is not empty, every
decision needs a majority of both sets, so any set of voters can safely replace any other.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum

_VERSION = 1
_COUNT = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of a group, as sorted tuples of unique replica ids.

    `voters_outgoing` holds the old voters during a joint change and is otherwise empty. `learners`
    receive the log but do not count toward a quorum.
    """

    voters: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        for ids in (self.voters, self.voters_outgoing, self.learners):
            assert list(ids) == sorted(set(ids)), f"replica ids not sorted and unique: {ids}"
        both = set(self.learners) & set(self.voters)
        assert not both, f"replicas {sorted(both)} are both voter and learner"

    @classmethod
    def of(cls, voters: Iterable[int], learners: Iterable[int] = ()) -> Configuration:
        return cls(tuple(sorted(set(voters))), (), tuple(sorted(set(learners))))

    @property
    def is_joint(self) -> bool:
        return bool(self.voters_outgoing)

    def all_voters(self) -> tuple[int, ...]:
        """Returns the incoming and outgoing voters, sorted."""
        if not self.voters_outgoing:
            return self.voters
        return tuple(sorted({*self.voters, *self.voters_outgoing}))

    def members(self) -> tuple[int, ...]:
        """Returns all voters and learners, including the leader, sorted."""
        return tuple(sorted({*self.voters, *self.voters_outgoing, *self.learners}))

    def is_voter(self, replica_id: int) -> bool:
        return replica_id in self.voters or replica_id in self.voters_outgoing

    def with_learners(self, learners: Iterable[int]) -> Configuration:
        return Configuration(self.voters, self.voters_outgoing, tuple(sorted(set(learners))))

    def joint_to(self, voters: Iterable[int]) -> Configuration:
        """Returns the joint configuration that leads to `voters`. Promoted learners stop being
        learners immediately, because they count in the incoming majority."""
        assert not self.is_joint, f"already joint: {self}"
        incoming = tuple(sorted(set(voters)))
        learners = tuple(r for r in self.learners if r not in incoming)
        return Configuration(incoming, self.voters, learners)

    def leave_joint(self) -> Configuration:
        assert self.is_joint, f"not joint: {self}"
        return Configuration(self.voters, (), self.learners)

    def encode(self) -> bytes:
        parts = [bytes((_VERSION,))]
        for ids in (self.voters, self.voters_outgoing, self.learners):
            parts.append(_COUNT.pack(len(ids)))
            parts.append(struct.pack(f"<{len(ids)}Q", *ids))
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Configuration:
        """Raises ValueError if `data` is malformed or has an unknown format version."""
        try:
            if data[0] != _VERSION:
                raise ValueError(f"configuration of unknown version {data[0]}")
            at, sets = 1, []
            for _ in range(3):
                (count,) = _COUNT.unpack_from(data, at)
                sets.append(struct.unpack_from(f"<{count}Q", data, at + _COUNT.size))
                at += _COUNT.size + 8 * count
        except (struct.error, IndexError) as error:
            raise ValueError(f"not a configuration: {error}") from error
        if at != len(data):
            raise ValueError(f"configuration has {len(data) - at} bytes too many")
        return cls(sets[0], sets[1], sets[2])


class Vote(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def quorum_index(configuration: Configuration, reached: Mapping[int, int]) -> int:
    """Returns the highest value that a quorum has reached, or 0 if there are no voters.

    `reached` maps replica ids to match indexes for commitment, or to acknowledged rounds for
    ReadIndex.
    """
    decided = []
    for voters in (configuration.voters, configuration.voters_outgoing):
        if voters:
            decided.append(sorted(map(reached.__getitem__, voters))[(len(voters) - 1) // 2])
    return min(decided) if decided else 0


def has_quorum(configuration: Configuration, replicas: Container[int]) -> bool:
    """Returns whether `replicas` include a quorum of the configuration."""
    reached = {voter: int(voter in replicas) for voter in configuration.all_voters()}
    return quorum_index(configuration, reached) == 1


def _majority_vote(voters: tuple[int, ...], votes: Mapping[int, bool]) -> Vote:
    needed = len(voters) // 2 + 1
    granted = sum(1 for v in voters if votes.get(v) is True)
    refused = sum(1 for v in voters if votes.get(v) is False)
    if granted >= needed:
        return Vote.WON
    if len(voters) - refused < needed:
        return Vote.LOST
    return Vote.PENDING


def vote_result(configuration: Configuration, votes: Mapping[int, bool]) -> Vote:
    """Tallies `votes`, which maps replica ids to whether they granted. Non-voters are ignored."""
    if not configuration.voters:
        return Vote.LOST
    incoming = _majority_vote(configuration.voters, votes)
    if not configuration.voters_outgoing:
        return incoming
    outgoing = _majority_vote(configuration.voters_outgoing, votes)
    if Vote.LOST in (incoming, outgoing):
        return Vote.LOST
    if Vote.PENDING in (incoming, outgoing):
        return Vote.PENDING
    return Vote.WON
