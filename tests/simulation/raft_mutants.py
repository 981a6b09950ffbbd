"""Copies of the Raft modules with one deliberate bug each, which the tests must detect.

A mutant is loaded by importing patched copies of the modules under another package name, so the
real modules are unaffected. test_raft_mutants.py runs each mutant against random schedules, or
against the scenario that it names. Scenarios cover bugs that need a rare order of events, and those
that break liveness, fairness or a bound rather than safety.
"""

from __future__ import annotations

import importlib
import sys
import tempfile
import types
from dataclasses import dataclass
from pathlib import Path

from tests.simulation.raft_replica import MODULES, RaftCode

RAFT = Path(__file__).resolve().parents[2] / "cluster" / "raft"


@dataclass(frozen=True, slots=True)
class Mutant:
    """Replaces `right`, which must occur exactly once in `module`, with `wrong`.

    `scenario` names the file in tests/scenarios whose output then changes. Without one, random
    schedules must detect the bug.
    """

    name: str
    module: str
    right: str
    wrong: str
    scenario: str = ""

    def load(self) -> RaftCode:
        package = f"mutant_{self.name}"
        with tempfile.TemporaryDirectory() as folder:
            for module in MODULES:
                text = (RAFT / f"{module}.py").read_text(encoding="utf-8")
                if module == self.module:
                    found = text.count(self.right)
                    assert found == 1, f"{self.name}: {found} times in {module}: {self.right!r}"
                    text = text.replace(self.right, self.wrong)
                copy = Path(folder) / f"{module}.py"
                copy.write_text(text.replace("cluster.raft", package), encoding="utf-8")
            root = types.ModuleType(package)
            root.__path__ = [folder]
            sys.modules[package] = root
            importlib.invalidate_caches()
            return RaftCode(package)

    def unload(self) -> None:
        package = f"mutant_{self.name}"
        for name in [n for n in sys.modules if n == package or n.startswith(f"{package}.")]:
            del sys.modules[name]


MUTANTS = (
    Mutant(
        "commits_old_terms_by_counting",  # Raft figure 8
        "leader",
        "if index <= log.commit_index or index < lead.first_index_of_term:",
        "if index <= log.commit_index:",
    ),
    Mutant(
        "votes_before_sync",
        "follower",
        "    state.after_sync.append(RequestVoteReply(",
        "    state.outbox.append(RequestVoteReply(",
    ),
    Mutant(
        "acknowledges_before_sync",
        "follower",
        "    state.after_sync.append(reply)",
        "    state.outbox.append(reply)",
    ),
    Mutant(
        "answers_before_a_postponed_write",
        "core",
        "if may_write or not must_write:",
        "if True:",
    ),
    Mutant(
        "asks_for_votes_before_sync",
        "candidate",
        "        state.after_sync.append(\n            RequestVote(",
        "        state.outbox.append(\n            RequestVote(",
    ),
    Mutant(
        "counts_itself_before_sync",
        "leader",
        "            progress.matched(state.log.durable_index)\n        if member not in known",
        "            progress.matched(state.log.last_index)\n        if member not in known",
    ),
    Mutant(
        "votes_twice_in_a_term",
        "follower",
        "free = state.voted_for == message.sender or (",
        "free = True or (",
    ),
    Mutant(
        "votes_for_shorter_logs",  # Raft §5.4.1
        "log",
        "last_log_term == mine and last_log_index >= self.last_index",
        "last_log_term == mine",
    ),
    Mutant(
        "claims_survive_truncation",
        "log",
        "            write[1] = min(write[1], first - 1)",
        "            pass",
        scenario="async_append_aba",
    ),
    Mutant(
        "truncation_leaves_durable_index",
        "log",
        "        self.durable_index = min(self.durable_index, first - 1)\n",
        "",
    ),
    Mutant(
        "applies_before_sync",
        "core",
        "high = min(log.commit_index, log.durable_index)",
        "high = log.commit_index",
    ),
    Mutant(
        "heartbeat_commits_beyond_match",
        "leader",
        "commit = min(progress.match_index, state.log.commit_index)",
        "commit = state.log.commit_index",
    ),
    Mutant(
        "append_commits_beyond_entries",  # Raft figure 2, AppendEntries 5
        "follower",
        "min(message.leader_commit, last_new)",
        "min(message.leader_commit, log.last_index)",
        scenario="commit_never_beyond_what_matches",
    ),
    Mutant(
        "does_not_check_previous_entry",  # Raft §5.3
        "log",
        "        return self.term(index) == term\n",
        "        return True\n",
    ),
    Mutant(
        "reads_without_a_round",
        "leader",
        "    while lead.reads and lead.reads[0][0] <= done:",
        "    while lead.reads:",
    ),
    Mutant(
        "reads_before_own_term_commits",
        "leader",
        "if lead.new_reads and state.log.commit_index >= lead.first_index_of_term:",
        "if lead.new_reads:",
    ),
    Mutant(
        "counts_one_half_of_a_joint_quorum",  # dissertation §4.3
        "configuration",
        "for voters in (configuration.voters, configuration.voters_outgoing)",
        "for voters in (configuration.voters,)",
    ),
    Mutant(
        "elects_by_one_half_of_a_joint_quorum",  # dissertation §4.3
        "configuration",
        "if not configuration.voters_outgoing:\n        return incoming",
        "if incoming is Vote.WON or not configuration.voters_outgoing:\n        return incoming",
    ),
    Mutant(
        "keeps_truncated_configurations",
        "state",
        "            self.set_configurations(self.configurations[:-1])",
        "            break",
    ),
    Mutant(
        "switches_to_an_unwanted_checkpoint",
        "core",
        "return index > log.commit_index and not log.matches(index, term)",
        "return index > log.commit_index",
        scenario="snapshot_overtaken",
    ),
    Mutant(
        "believes_in_checkpoints_beyond_its_log",  # found by a random schedule
        "leader",
        "    if message.snapshot_index > state.log.last_index:\n        return",
        "    if False:\n        return",
        scenario="snapshot_ahead_of_a_deposed_leader",
    ),
    Mutant(
        "ignores_the_leaders_of_later_terms",  # a replica with a higher term stays stuck
        "core",
        "AppendEntriesReply(self.replica_id, message.sender, self.term, False, 0)",
        "AppendEntriesReply(self.replica_id, message.sender, message.term, False, 0)",
    ),
    Mutant(
        "falls_asleep_over_old_answers",
        "leader",
        "            progress.quiesced = False",
        "            pass",
        scenario="quiesce_asks_everyone_anew",
    ),
    Mutant(
        "removed_replicas_never_campaign",  # dissertation §4.2.2
        "state",
        "            if index <= self.log.commit_index:\n                return False",
        "            return False",
        scenario="joint_removed_leader_is_needed",
    ),
    Mutant(
        "never_gives_up_a_transfer",  # dissertation §3.10
        "leader",
        "if lead.transfer_elapsed >= state.allowing_for_votes(state.options.election_ticks):",
        "if False:",
        scenario="leader_transfer_given_up",
    ),
    Mutant(
        "never_notices_lost_appends",
        "progress",
        "elif self.stalled:\n            self.become_probe()",
        "elif self.stalled:\n            pass",
    ),
    Mutant(
        "forgets_to_leave_the_joint_state",
        "leader",
        "        _append_configuration(state, lead, configuration.leave_joint())",
        "        pass",
    ),
    Mutant(
        "acknowledges_its_whole_log",  # Raft figure 2: the tail may be another leader's
        "follower",
        "_reply_success(state, message.sender, last_new)",
        "_reply_success(state, message.sender, log.last_index)",
        scenario="commit_never_beyond_what_matches",
    ),
    Mutant(
        "takes_back_a_commit",
        "follower",
        "max(log.commit_index, min(message.leader_commit, log.last_index))",
        "min(message.leader_commit, log.last_index)",
    ),
    Mutant(
        "follows_leaders_of_earlier_terms",  # Raft §5.1
        "core",
        "            self._answer_lower_term(message)\n            return\n",
        "            self._answer_lower_term(message)\n",
    ),
    Mutant(
        "forgets_its_vote_within_the_term",
        "state",
        "        if term > self.term:\n            self.term = term\n",
        "        if True:\n            self.term = term\n",
        scenario="split_vote_of_two",
    ),
    Mutant(
        "counts_the_votes_of_non_members",
        "configuration",
        "granted = sum(1 for v in voters if votes.get(v) is True)",
        "granted = sum(1 for yes in votes.values() if yes)",
    ),
    Mutant(
        "pre_votes_raise_terms",
        "core",
        "        if isinstance(message, PreVote):\n            return True",
        "        if False:\n            return True",
        scenario="pre_vote",
    ),
    Mutant(
        "pre_votes_in_spite_of_a_leader",
        "follower",
        " and not state.hears_leader and is_up_to_date",
        " and is_up_to_date",
        scenario="partition_in_one_direction",
    ),
    Mutant(
        "votes_in_spite_of_a_leader",
        "core",
        "if self.hears_leader and not message.leadership_transfer:",
        "if False:",
        scenario="removed_replica_does_not_disrupt",
    ),
    Mutant(
        "changes_members_while_a_change_is_pending",
        "leader",
        "    if state.configuration_index > state.log.commit_index:\n        raise",
        "    if False:\n        raise",
    ),
    Mutant(
        "changes_members_before_its_term_commits",
        "leader",
        "    if state.log.commit_index < lead.first_index_of_term:\n        raise",
        "    if False:\n        raise",
        scenario="refused_changes",
    ),
    Mutant(
        "changes_voters_without_a_joint_state",  # dissertation §4.3
        "configuration",
        "return Configuration(incoming, self.voters, learners)",
        "return Configuration(incoming, (), learners)",
        scenario="joint_change",
    ),
    Mutant(
        "forgets_the_configuration_of_a_checkpoint",
        "core",
        "self.set_configurations([(index, configuration)])",
        "pass",
        scenario="wiped_node",
    ),
    Mutant(
        "leads_on_after_its_removal",
        "leader",
        "        _step_down_after_removal(state)\n\n",
        "        pass\n\n",
        scenario="removed_leader",
    ),
    Mutant(
        "leads_on_without_a_quorum",
        "leader",
        "if not _check_quorum(state):",
        "if False:",
        scenario="check_quorum",
    ),
    Mutant(
        "loses_reads_with_leadership",
        "state",
        "self.failed_reads.extend(self.leadership.abandon_reads())",
        "pass",
        scenario="read_index",
    ),
    Mutant(
        "takes_proposals_while_handing_over",  # dissertation §3.10
        "leader",
        "    if state.leadership.transferee:\n        raise",
        "    if False:\n        raise",
        scenario="leader_transfer",
    ),
    Mutant(
        "forgets_the_term_of_a_decision",
        "leader",
        "if expected_term not in (0, state.term):",
        "if False:",
        scenario="proposals_decided_in_another_term",
    ),
    Mutant(
        "lets_proposals_pile_up",
        "core",
        "if lead.uncommitted_bytes >= self.options.uncommitted_bytes_max:",
        "if False:",
        scenario="throttled",
    ),
    Mutant(
        "floods_a_replica",
        "leader",
        "            and len(progress.inflight) < options.inflight_messages_max\n"
        "            and progress.inflight_bytes < options.inflight_bytes_max\n",
        "",
    ),
    Mutant(
        "sleeps_while_a_replica_is_behind",
        "leader",
        "        and all(p.match_index == last or state.is_away(m) for",
        "        and all(True for",
        scenario="quiesce_only_when_all_agree",
    ),
    Mutant(
        "sleeps_without_a_quorum",
        "leader",
        "return has_quorum(state.configuration, reachable) and all(",
        "return all(",
        scenario="quiesce_while_a_node_is_away",
    ),
)
