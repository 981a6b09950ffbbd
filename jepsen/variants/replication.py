"""What can be wrong about disks, votes and commits."""

from __future__ import annotations

from jepsen.variants import Change, Variant

_POWER_LOST = ("--nemesis=power-loss-all",)
_DURING_PAUSES = ("--nemesis=power-loss:during-pauses",)
_ENGINE = "node/store/storage/engine.py"
_LEADERS_LOST = ("--nemesis=partition:leader,pause:leaders",)
_CORE, _LEADER, _FOLLOWER, _LOG = (
    f"cluster/raft/{name}.py" for name in ("core", "leader", "follower", "log")
)

# Normally a replica applies, and a leader answers, only what is on its own disk, too.
_APPLY_WITHOUT_DISK = (
    Change(_CORE, "high = min(log.commit_index, log.durable_index)", "high = log.commit_index"),
    Change(
        _CORE,
        "log.commit_index > handed and log.durable_index > handed",
        "log.commit_index > handed",
    ),
    Change(
        _CORE,
        "assert log.applied_index <= index <= min(log.commit_index, log.durable_index), (",
        "assert log.applied_index <= index <= log.commit_index, (",
    ),
)

# Normally a node knows how far its log was flushed.
_WITHOUT_MARK = Change(
    _ENGINE,
    "        if recovered < mark.number:\n",
    "        mark.number = min(mark.number, recovered)\n        if recovered < mark.number:\n",
)

REPLICATION = (
    Variant(
        "answers-before-flush",
        "A node takes a batch for durable when its flush begins.",
        _POWER_LOST,
        (
            Change(
                "node/store/storage/durability.py",
                '            failure = self._attempt(self._flush, "flush")\n',
                "            _answer(request, None)\n"
                "            request.done = lambda _: None\n"
                '            failure = self._attempt(self._flush, "flush")\n',
            ),
        ),
    ),
    Variant(
        "leader-counts-early",
        "A leader counts itself before its own flush, and answers before it writes anything more.",
        _DURING_PAUSES,
        (
            Change(
                _LEADER,
                "    state.append(entries)\n",
                "    state.append(entries)\n"
                "    lead.progress[state.replica_id].matched(state.log.last_index)\n",
            ),
            *_APPLY_WITHOUT_DISK,
            Change(  # our disks let nobody write to a file while they flush it
                "cluster/host.py",
                "            turn.move_to(self.engine.open_batch())\n",
                "            if must_sync:\n"
                "                turn.move_to(self.engine.open_batch())\n"
                "            else:\n"
                "                turn.move_to(batch := self.engine.new_batch())\n"
                "                self._loop.call_later(0.01, self.engine.write, batch)\n",
            ),
        ),
    ),
    Variant(
        "follower-answers-early",
        "A follower acknowledges entries before they are on its disk.",
        _POWER_LOST,
        (
            Change(
                _FOLLOWER,
                "    state.after_sync.append(reply)",
                "    state.outbox.append(reply)",
            ),
        ),
    ),
    Variant(
        "failed-flush-is-done",
        "A node goes on after a flush that failed, as if a second one had saved the data.",
        ("--nemesis=fsync-error:then-power-loss",),
        (
            Change(
                _ENGINE,
                '            return self._poisoned(f"{what} failed: {error}")\n',
                "            del error\n",
            ),
            Change(  # otherwise RocksDB itself refuses to go on
                "node/store/storage/engine_options.py",
                "    options.create_if_missing(True)\n",
                "    options.create_if_missing(True)\n    options.set_paranoid_checks(False)\n",
            ),
            _WITHOUT_MARK,  # nodes would lose all they have, and know it
        ),
    ),
    Variant(
        "no-durable-mark",
        "A node does not notice that it lost the end of its log, and votes with the rest.",
        ("--nemesis=corrupt:during-pauses",),
        (_WITHOUT_MARK,),
    ),
    Variant(
        "forgets-votes",
        "A node forgets its term and its vote when it restarts, and votes a second time.",
        ("--nemesis=power-loss-all",),
        (
            Change(
                "cluster/group.py",
                "hard_state=log.hard_state,",
                "hard_state=type(log.hard_state)(0, 0, log.hard_state.commit_index),",
            ),
        ),
    ),
    Variant(
        "votes-for-shorter-logs",
        "A node votes for whoever asks, also for one that lacks committed entries.",
        (*_DURING_PAUSES, "--rate=10"),  # what a voter knows to be committed it does not give up
        (
            Change(
                _LOG,
                "        return last_log_term > mine or (last_log_term == mine and"
                " last_log_index >= self.last_index)",
                "        return last_log_term > mine or True",
            ),
        ),
    ),
    Variant(
        "keeps-conflicting-entries",
        "A follower keeps the entries that it has where the leader has others.",
        _LEADERS_LOST,
        (
            Change(
                _LOG,
                "            if not self.matches(entry.index, entry.term):\n",
                "            if entry.index > self.last_index:\n",
            ),
        ),
    ),
    Variant(
        "commits-older-terms",
        "A leader commits an entry of an older term because a majority has it.",
        ("--nemesis=partition,kill",),
        (
            Change(
                _LEADER,
                "    if index <= log.commit_index or index < lead.first_index_of_term:",
                "    if index <= log.commit_index:",
            ),
        ),
    ),
    Variant(
        "applies-uncommitted",
        "A node applies, answers and shows what is on its own disk and not committed.",
        _LEADERS_LOST,
        (
            Change(
                _CORE,
                "high = min(log.commit_index, log.durable_index)",
                "high = log.durable_index",
            ),
            Change(
                _CORE,
                "log.commit_index > handed and log.durable_index > handed",
                "log.durable_index > handed",
            ),
            Change(
                _CORE,
                "assert log.applied_index <= index <= min(log.commit_index, log.durable_index), (",
                "assert log.applied_index <= index <= log.durable_index, (",
            ),
        ),
    ),
    Variant(
        "reads-without-asking",
        "A leader answers linearizable reads without asking whether it still leads.",
        ("--workload=registers", "--nemesis=pause:leaders,partition:leader"),
        (
            Change(
                _LEADER,
                "    done = quorum_index(state.configuration, acked)",
                "    done = lead.read_round",
            ),
        ),
    ),
    Variant(
        "deposed-leader-forgets",
        "A leader that is deposed calls what it had proposed lost, though it may yet be stored.",
        ("--client=stubs", "--nemesis=pause:leaders"),
        (
            Change(
                "cluster/group.py",
                "        if core.role is not Role.LEADER:\n"
                "            if self._notified_leader_term:\n",
                "        if core.role is not Role.LEADER:\n"
                "            from cluster.proposals import ProposalLost, _fail\n"
                "            while pending := self._proposals.pending:\n"
                '                _fail(pending.popleft()[2], ProposalLost, "deposed")\n'
                "            if self._notified_leader_term:\n",
            ),
        ),
    ),
)
