"""The follower role: voting and accepting the leader's log (Raft figure 2)."""

from __future__ import annotations

from cluster.raft import candidate, leader
from cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from cluster.raft.state import RaftState, Role


def tick(state: RaftState) -> None:
    state.election_elapsed += 1
    timeout = state.election_timeout
    if not state.leader_id and state.has_just_voted and not state.is_away(state.voted_for):
        timeout = state.allowing_for_votes(timeout)
    if state.election_elapsed < timeout:
        return
    if state.is_promotable:
        candidate.campaign(state)
        return
    state.election_elapsed = 0
    state.leader_id = 0
    if state.replica_id in state.configuration.learners:
        # A learner cannot campaign, but the leader may have changed while it was quiesced.
        candidate.ask(state, state.configuration.all_voters())


def on_pre_vote(state: RaftState, message: PreVote) -> None:
    """Answers a pre-vote without changing the term, the vote or the election timer.

    The candidate's log and term decide. Its membership is not checked, because this replica's
    configuration may be stale.
    """
    is_up_to_date = state.log.is_up_to_date(
        last_log_index=message.last_log_index, last_log_term=message.last_log_term
    )
    granted = message.term > state.term and not state.hears_leader and is_up_to_date
    if not is_up_to_date and state.replica_id in state.configuration.learners:
        state.is_needed_as_voter = True  # only a candidate that takes it for a voter asks a learner
    if state.leadership is not None:
        leader.assert_leadership(state)
    if granted:
        # It promises nothing. If it waited for a slow disk, the next voter would campaign as well.
        state.outbox.append(PreVoteReply(state.replica_id, message.sender, message.term, True))
    else:
        state.after_sync.append(PreVoteReply(state.replica_id, message.sender, state.term, False))


def on_request_vote(state: RaftState, message: RequestVote) -> None:
    """Answers a vote request of the current term. The core has already checked the leader lease."""
    free = state.voted_for == message.sender or (state.voted_for == 0 and state.leader_id == 0)
    granted = free and state.log.is_up_to_date(
        last_log_index=message.last_log_index, last_log_term=message.last_log_term
    )
    if granted:
        state.voted_for = message.sender
        state.has_just_voted = True
        state.election_elapsed = 0
    state.after_sync.append(RequestVoteReply(state.replica_id, message.sender, state.term, granted))


def _accept_leader(state: RaftState, leader_id: int) -> None:
    """Records a message from the leader of the current term."""
    assert state.leader_id in (0, leader_id), (
        f"two leaders in term {state.term}: {state.leader_id} and {leader_id}"
    )
    if state.role is not Role.FOLLOWER:
        state.become_follower(term=state.term, leader_id=leader_id)
    state.leader_id = leader_id
    state.election_elapsed = 0
    state.is_needed_as_voter = False


def on_append_entries(state: RaftState, message: AppendEntries) -> None:
    _accept_leader(state, message.sender)
    log = state.log
    prev = message.prev_log_index
    if prev < log.commit_index:
        _reply_success(state, message.sender, log.commit_index)  # a delayed or duplicate message
        return
    if not log.matches(prev, message.prev_log_term):
        conflict_index, conflict_term = log.find_last_at_most(prev, message.prev_log_term)
        state.after_sync.append(
            AppendEntriesReply(
                state.replica_id,
                message.sender,
                state.term,
                False,
                prev,
                conflict_index,
                conflict_term,
            )
        )
        return
    at = log.find_conflict(message.entries) if prev < log.last_index else 0
    if at < len(message.entries):
        state.append(message.entries[at:])
    last_new = prev + len(message.entries)
    log.commit_index = max(log.commit_index, min(message.leader_commit, last_new))
    _reply_success(state, message.sender, last_new)
    if state.install is not None and log.matches(
        state.install.snapshot_index, state.install.snapshot_term
    ):
        state.install = None  # another leader supplied the missing entries


def _reply_success(state: RaftState, to: int, match_index: int) -> None:
    reply = AppendEntriesReply(state.replica_id, to, state.term, True, match_index)
    reply.may_lag = state.may_lag
    state.after_sync.append(reply)


def request_commit(state: RaftState) -> None:
    """Tells the leader that `may_lag` has ended, if a commit may have gone unannounced. The reply
    acknowledges only committed entries, like that to a duplicate append."""
    log = state.log
    if state.role is Role.FOLLOWER and state.leader_id and log.commit_index < log.last_index:
        _reply_success(state, state.leader_id, log.commit_index)


def on_heartbeat(state: RaftState, message: Heartbeat) -> None:
    _accept_leader(state, message.sender)
    log = state.log
    # The leader never announces more than this replica has acknowledged, since later entries may
    # not match its own. The minimum guards against acknowledged entries lost with the disk.
    log.commit_index = max(log.commit_index, min(message.leader_commit, log.last_index))
    state.quiesced = (
        message.quiesce
        and log.last_index == message.leader_commit
        and log.durable_index == log.last_index
    )
    state.outbox.append(
        HeartbeatReply(
            state.replica_id,
            message.sender,
            state.term,
            message.read_round,
            state.quiesced,
            log.last_index,
        )
    )


def on_install_snapshot(state: RaftState, message: InstallSnapshot) -> None:
    _accept_leader(state, message.sender)
    log = state.log
    if message.snapshot_index <= log.commit_index or log.matches(
        message.snapshot_index, message.snapshot_term
    ):
        # The log already has the entries that the checkpoint covers, so they are committed.
        log.commit_index = max(log.commit_index, message.snapshot_index)
        state.after_sync.append(
            InstallSnapshotReply(
                state.replica_id, message.sender, state.term, True, log.commit_index
            )
        )
        return
    if state.install is None or state.install.sender != message.sender:
        state.install = message


def on_timeout_now(state: RaftState, message: TimeoutNow) -> None:
    if state.role is Role.FOLLOWER and state.leader_id == message.sender:
        candidate.campaign(state, leadership_transfer=True)
