"""What a leader does about appends that did not leave, and whom it holds to be in sync."""

from __future__ import annotations

from cluster.raft.messages import AppendEntries, AppendEntriesReply
from cluster.raft.progress import Progress, ProgressState
from tests.simulation.raft_group import RaftGroup


def replicating(match_index: int) -> Progress:
    progress = Progress(match_index + 1)
    progress.matched(match_index)
    progress.become_replicate()
    return progress


def test_what_did_not_leave_is_next_again_and_waits_for_an_answer() -> None:
    progress = replicating(10)
    for last_index in (12, 14, 16):
        progress.sent(last_index, 100)
    progress.not_sent(prev_index=12)  # 13-14, and with it 15-16
    assert progress.next_index == 13
    assert list(progress.inflight) == [(12, 100)]
    assert progress.inflight_bytes == 100
    assert progress.state is ProgressState.HELD, "nothing was lost on the way: no probe"
    progress.matched(12)
    assert progress.state is ProgressState.REPLICATE
    assert (progress.next_index, progress.inflight_bytes) == (13, 0)


def test_what_is_told_late_changes_nothing() -> None:
    progress = replicating(10)
    progress.sent(12, 100)
    progress.not_sent(prev_index=12)
    assert progress.next_index == 13
    assert progress.state is ProgressState.REPLICATE


def test_a_probe_that_did_not_leave_is_repeated_like_one_that_was_lost() -> None:
    progress = Progress(11)
    progress.sent(10, 0)
    progress.not_sent(prev_index=10)
    assert progress.state is ProgressState.PROBE_SENT, "until the replica answers a heartbeat"
    assert progress.next_index == 11


def test_who_is_a_moment_behind_is_in_sync_and_who_is_two_heartbeats_behind_is_not() -> None:
    group = RaftGroup([1, 2, 3])
    group.elect(1)
    heartbeat = group.options.heartbeat_ticks

    def in_sync() -> list[int]:
        return [replica for replica in (1, 2, 3) if group.core(1).is_in_sync(replica)]

    group.tick(1, 2 * heartbeat)
    group.flow()
    assert in_sync() == [1, 2, 3]

    group.propose(1, b"a")
    group.drop(AppendEntries, to=3)
    group.deliver(AppendEntries, to=2)
    group.deliver(AppendEntriesReply, by=2)
    assert group.core(1).log.commit_index > group.core(1).progress[3].match_index
    assert in_sync() == [1, 2, 3]
    group.tick(1, 2 * heartbeat)
    assert in_sync() == [1, 2]
    group.flow()
    group.beat(1)
    assert in_sync() == [1, 2, 3]


def test_a_new_leader_holds_nobody_in_sync_who_lacks_its_first_entry() -> None:
    group = RaftGroup([1, 2, 3])
    group.cut_off = [3]
    group.elect(1)
    assert not group.core(1).is_in_sync(3)
    assert group.core(1).is_in_sync(2)


def test_only_who_lacks_something_for_long_has_stayed_behind() -> None:
    group = RaftGroup([1, 2, 3])
    group.elect(1)
    long = 10 * group.options.election_ticks

    def behind() -> list[int]:
        return [replica for replica in (1, 2, 3) if group.core(1).has_stayed_behind(replica)]

    for _ in range(2 * long):  # much is written, and replica 3 is always a little late
        group.propose(1, b"a")
        group.flow()
        group.propose(1, b"b")
        group.drop(AppendEntries, to=3)
        group.tick(1, 1)
        assert behind() == []
    group.cut_off = [3]
    group.propose(1, b"c")
    for _ in range(2 * long + 1):
        group.flow()
        group.tick(1, 1)
    assert behind() == [3]
    group.cut_off = []
    for _ in range(2 * group.options.election_ticks):
        group.flow()
        group.tick(1, 1)
    assert behind() == []
