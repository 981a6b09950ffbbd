"""The candidate role: a pre-vote, followed by the election (dissertation §9.6, §3.4).

A pre-vote changes no term or vote. A partitioned replica therefore never raises its term, and does
not depose the leader when it reconnects.

A candidate requests votes only after its term and log are durable. Otherwise the voters could vote
for a log that a crash then shortens, in a term that the crash erases. The replica could campaign in
that term again and win with the votes granted to the longer log.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.raft import leader
from cluster.raft.configuration import Configuration, Vote, vote_result
from cluster.raft.messages import (
    Entry,
    EntryKind,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
)
from cluster.raft.state import RaftState, Role

_FORGOTTEN_TERMS_MAX = 10_000


def campaign(state: RaftState, *, leadership_transfer: bool = False) -> None:
    """Starts an election. A leadership transfer skips the pre-vote, since the leader requested
    it."""
    if not state.is_promotable or state.role is Role.LEADER:
        return
    state.wake()
    if leadership_transfer:
        _request_votes(state, leadership_transfer=True)
        return
    state.change_role(Role.PRE_CANDIDATE)
    state.leader_id = 0
    state.votes = {state.replica_id: True}
    ask(state, state.configuration.all_voters())
    _count_pre_votes(state)


def ask(state: RaftState, voters: Iterable[int]) -> None:
    """Sends a pre-vote to `voters`. A leader among them responds with a heartbeat, even if the
    sender is not a voter."""
    log = state.log
    for voter in voters:
        if voter != state.replica_id:
            state.outbox.append(
                PreVote(state.replica_id, voter, state.term + 1, log.last_index, log.last_term)
            )


def recovery_term(state: RaftState) -> int:
    """Returns the term of a forced recovery, above any that a salvaged replica has forgotten."""
    return state.term + (_FORGOTTEN_TERMS_MAX if state.is_salvaged else 1)


def go_on_alone(state: RaftState) -> None:
    """Makes this replica the only voter, keeping its log as it is.

    The configuration entry gets a new term, in which this replica votes for no other. A normal
    election follows.
    """
    state.install = None
    state.become_follower(term=recovery_term(state), leader_id=0)
    state.is_salvaged = False
    state.voted_for = state.replica_id
    entry = Entry.create(
        index=state.log.last_index + 1,
        term=state.term,
        kind=EntryKind.CONFIGURATION,
        data=Configuration.of((state.replica_id,)).encode(),
    )
    state.append([entry])
    campaign(state)


def _request_votes(state: RaftState, *, leadership_transfer: bool) -> None:
    state.change_role(Role.CANDIDATE)
    state.term += 1
    state.voted_for = state.replica_id
    state.leader_id = 0
    log = state.log
    for voter in state.configuration.all_voters():
        if voter == state.replica_id:
            state.after_sync.append(
                RequestVoteReply(state.replica_id, state.replica_id, state.term, granted=True)
            )
            continue
        state.after_sync.append(
            RequestVote(
                state.replica_id,
                voter,
                state.term,
                log.last_index,
                log.last_term,
                leadership_transfer,
            )
        )


def _count_pre_votes(state: RaftState) -> None:
    result = vote_result(state.configuration, state.votes)
    if result is Vote.WON:
        _request_votes(state, leadership_transfer=False)
    elif result is Vote.LOST:
        state.become_follower(term=state.term, leader_id=0)


def on_pre_vote_reply(state: RaftState, message: PreVoteReply) -> None:
    if state.role is not Role.PRE_CANDIDATE:
        return
    if message.granted and message.term != state.term + 1:
        return  # a reply to an earlier campaign
    state.votes.setdefault(message.sender, message.granted)
    _count_pre_votes(state)


def on_request_vote_reply(state: RaftState, message: RequestVoteReply) -> None:
    if state.role is not Role.CANDIDATE:
        return
    state.votes.setdefault(message.sender, message.granted)
    result = vote_result(state.configuration, state.votes)
    if result is Vote.WON:
        leader.become_leader(state)
    elif result is Vote.LOST:
        state.become_follower(term=state.term, leader_id=0)


def tick(state: RaftState) -> None:
    state.election_elapsed += 1
    timeout = state.election_timeout
    if state.role is Role.CANDIDATE:
        timeout = state.allowing_for_votes(timeout)
    if state.election_elapsed >= timeout:
        campaign(state)
