"""Tests the part of a Raft log that has not been passed to the store yet."""

from cluster.raft.log import Log
from node.store.storage.raft_log import RaftLog
from tests.conformance.storage_backends import commands
from tests.simulation.memory_engine import MemoryEngine


def test_a_new_leader_replaces_only_the_conflicting_entries():
    log = Log(RaftLog(MemoryEngine(), 7), commit_index=0, applied_index=0)
    log.append(commands(1, 5))
    log.append(commands(3, 4, term=2))
    assert log.unstable == commands(1, 2) + commands(3, 4, term=2)
    assert (log.last_index, log.last_term) == (4, 2)
