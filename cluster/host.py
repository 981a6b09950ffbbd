"""Runs all Raft replicas of a node with one ticker and one group commit.

A *turn* processes every group with pending work. It puts the entries and hard state of all groups
into one write batch, and their messages into one envelope per peer. A single fsync then makes the
batch durable, where an fsync per group would not scale to many partitions.

While a flush is in progress, turns only apply committed entries, and new work waits for the next
batch. Batches therefore grow with the load. A leader whose disk hangs stops sending, so the other
replicas replace it (see also disk_health.py). There are two exceptions. A node with CPU to spare
sends new proposals to the followers once during each flush, so that their flush does not have to
follow its own. And if the disks of most nodes are slow, only writes wait for the next batch,
because a late heartbeat would replace the leader with one that is no faster.

    messages, proposals --> _want(group) --> turn: collect -> send -> apply -> write -> flush
                                   ^                                                     |
                                   +----------------------- synced ----------------------+
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection
from operator import attrgetter

from cluster.calls import PeerCalls
from cluster.catch_ups import CatchUps
from cluster.checkpointer import Checkpointer
from cluster.cluster_time import ClusterTime
from cluster.commit_notifier import CommitNotifier
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.deferred import DeferredProposals
from cluster.disk_health import DiskHealth
from cluster.divergence import Divergences
from cluster.entry_repair import EntryRepairer
from cluster.group import OF_ONE_GROUP, Group
from cluster.group_clocks import GroupClocks
from cluster.host_options import HostOptions
from cluster.intake import Intake
from cluster.interfaces import (
    CatchUpChunk,
    CatchUpRequest,
    Clock,
    Engine,
    Envelope,
    LogStore,
    LostDurableData,
    Machine,
    Peer,
    PeerError,
    SnapshotStore,
    StorageError,
    Transport,
    WriteBatch,
)
from cluster.laggards import Laggards
from cluster.load import LoadMeter
from cluster.peer_server import closing
from cluster.peers import News, Peers
from cluster.raft.configuration import Configuration
from cluster.raft.messages import AppendEntries, Heartbeat, PreVote
from cluster.raft.state import RaftOptions, RandomSource
from cluster.running_clock import RunningClock
from cluster.salvaged import SalvageMarks
from cluster.snapshot import CatchUpFetcher, CatchUpServer
from cluster.space import SpaceAccount
from cluster.tasks import TaskGroup
from cluster.transfers import Transfers
from cluster.turn import GROUP_BYTES, ROW_BYTES, Outbox, TurnBatch

logger = logging.getLogger(__name__)

_SMALL_CATCH_UP_BYTES = 16 << 20  # Up to this size, its compression is not estimated.
_EARLY_PRE_VOTES_MAX = 4096
# While this many groups wait for a turn, node failures start no further elections, which would
# delay client requests.
_ELECTION_BACKLOG_MAX = 200
_PRIORITIZE_ABOVE_GROUPS = 200  # a turn processes about 250 groups
_TICK_SLICE_GROUPS = 500  # about 5 ms of work
_LAGGARD_TICKS, _EXPIRY_TICKS = 5, 20  # between checks for new and for abandoned catch-ups
_OPEN_BYTES_MAX = 256 << 10  # beyond this, postponing a write saves little and lengthens the next
_LONG_TURN_BYTES = 8 << 20
_postpones_apply = attrgetter("postpones_apply")


class Host:
    """Owns the node's replicas and implements the Raft part of `cluster.interfaces.Receiver`.

    `failed` is called once, with the cause, when an error such as a disk failure must stop the
    process.
    """

    def __init__(
        self,
        *,
        node_id: int,
        engine: Engine,
        transport: Transport,
        clock: Clock,
        load: LoadMeter,
        random: RandomSource,
        options: HostOptions,
        failed: Callable[[BaseException], None],
    ) -> None:
        self.node_id = node_id
        self.engine = engine
        self.transport = transport
        self.calls = PeerCalls(node_id, transport)
        self.clock = clock
        self.load = load
        self.running_clock = RunningClock(clock, tick_ms=options.tick_ms)
        self.time = ClusterTime(clock, grace_ms=options.clock_jump_grace_ms)
        self.options = options
        self.groups: dict[int, Group] = {}
        self.transfers = Transfers()
        self._deferred = DeferredProposals()
        self.salvage_marks = SalvageMarks(engine)
        self.peers = Peers(node_id, clock, silence_ticks=options.peer_silence_ticks)
        self._random, self._failed = random, failed
        self._tasks = TaskGroup(f"host-{node_id}", on_failure=self._task_failed)
        self._pending_groups: dict[int, Group] = {}  # groups with work for the next turn
        self._uncollected: dict[int, Group] = {}  # applied groups waiting for the flush to end
        self._early_pre_votes: dict[int, tuple[int, PreVote]] = {}  # group -> (sender, message)
        self._clocks = GroupClocks(self.groups, self.peers)
        self._awake = self._clocks.awake
        self._collected: list[Group] = []  # groups in the batch that is being flushed
        self._turn_scheduled = self._flushing = self._stopped = False
        self._may_send_early = False  # new proposals, during the running flush
        self._is_unfit = False  # to lead: it is stopping, or its disk is full
        self._ticks = self._open_bytes = 0  # The latter is the `work_bytes` in the open batch.
        self._loop = asyncio.get_running_loop()
        self.disk = DiskHealth(self.peers, load, options, self._announce_fitness)
        self._outbox = Outbox(
            self.peers,
            transport,
            self.time,
            load,
            self.disk,
            posted_bytes_max=options.posted_bytes_max,
            leads_last=options.leads_last,
        )
        self._commit_notifier = CommitNotifier()
        self.checkpointer = Checkpointer(engine, self._tasks, options, self._stop_group)
        self._repairer = EntryRepairer(
            engine, self.calls, self._tasks, self.groups, self.peers.node_of, self._stop_group
        )
        self.space = SpaceAccount(engine, room_bytes_min=options.room_bytes_min)
        self._intake = Intake(engine, self.peers, self.space)
        self._build_catch_ups()

    def _build_catch_ups(self) -> None:
        engine, options = self.engine, self.options
        self.divergences = Divergences(self.calls, self.groups, self.peers.node_of)
        self._laggards = Laggards(self.peers, self.calls, self._tasks, self.transfers, self._want)
        self._catch_ups = CatchUps(self.transfers, self.groups)
        self._catch_ups.serve(self.calls)
        self._catch_up_server = CatchUpServer(
            engine,
            served_max=options.catch_ups_max,
            chunk_bytes=options.catch_up_chunk_bytes,
            repair=self.repair,
            repair_pages=self.repair_pages,
            renew=self.checkpointer.renew,
        )
        self._fetcher = CatchUpFetcher(
            engine,
            self.transport,
            self._tasks,
            self._catch_ups,
            fetched_max=options.catch_ups_max,
            has_room=self._intake.has_room,
            claim=self._intake.claim,
            checkpoint=self.checkpointer.checkpoint,
            node_of=self.peers.node_of,
            verify=self.divergences.check_catch_up,
            installed=self._want,
            failed=self._stop_group,
        )

    # --- lifecycle -------------------------------------------------------------------------------

    def start(self) -> None:
        self._tasks.start(self._tick_loop(), name="tick")

    async def close(self) -> None:
        """Stops all replicas and waits for the host's tasks. The caller closes the engine."""
        self._stopped = True
        self._commit_notifier.stop()
        for group in self.groups.values():
            group.stop(ConnectionError("the node is closing"))
        await self._tasks.cancel_and_wait()

    def _task_failed(self, name: str, error: BaseException) -> None:
        self._stop(error, f"task {name} failed")

    def _stop(self, error: BaseException, what: str) -> None:
        """Stops every replica and notifies the owner, after a disk failure or a bug outside any one
        group. A node cannot continue after a failed write, since it no longer knows what is
        durable."""
        if self._stopped:
            return
        self._stopped = True
        logger.critical("the node stops: %s: %r", what, error, exc_info=error)
        for group in self.groups.values():
            group.stop(error)
        self._failed(error)

    def _stop_group(self, group: Group, error: BaseException) -> None:
        """Permanently stops one replica after a failed assertion or a corrupt entry."""
        if group.failure is not None:
            return  # already stopped; a new replica may have taken its group id
        logger.critical("group %d: the replica stops: %r", group.group_id, error, exc_info=error)
        self._pending_groups.pop(group.group_id, None)
        self._uncollected.pop(group.group_id, None)
        self._awake.pop(group.group_id, None)
        group.stop(error)
        self.peers.replica_gone(group.group_id)

    # --- groups ----------------------------------------------------------------------------------

    def create_replica(
        self,
        *,
        group_id: int,
        replica_id: int,
        log: LogStore,
        snapshots: SnapshotStore,
        machine: Machine,
        founding: Configuration | None,
        options: RaftOptions,
    ) -> Group:
        """Opens or creates this node's replica of a group; see Group. Raises StorageError."""
        assert group_id not in self.groups, f"group {group_id} is here already"
        group = Group(
            group_id=group_id,
            replica_id=replica_id,
            engine=self.engine,
            log=log,
            snapshots=snapshots,
            machine=machine,
            founding=founding,
            options=options,
            random=self._random,
            is_away=self.peers.is_away,
            wanted=self._want,
            deferred=self._deferred,
        )
        group.core.set_avoids_leadership(self._outbox.avoids_leadership)
        group.core.is_salvaged = self.salvage_marks.covers(replica_id, group.core.log.last_term)
        self.groups[group_id] = group
        self.peers.set_replica(group_id, replica_id, self.node_id)
        self._want(group)
        self._clocks.opened(group)
        sender_node, early = self._early_pre_votes.pop(group_id, (0, None))
        if (
            early is not None
            and not group.is_salvaged
            and early.to == replica_id
            and self.peers.replica_is_on(group_id, early.sender, sender_node)
        ):
            group.step(early)
        return group

    def remove_replica(self, group_id: int, batch: WriteBatch) -> None:
        """Stops the replica and adds the deletion of its data to `batch`.

        Call it only between turns, because a turn's batch may hold further writes of the replica.
        """
        group = self.groups.pop(group_id)
        self._pending_groups.pop(group_id, None)
        self._uncollected.pop(group_id, None)
        self._awake.pop(group_id, None)
        group.stop(ConnectionError("the replica was removed from this node"))
        group.drop(batch)
        self.peers.replica_gone(group_id)

    def set_avoids_leadership(self, avoids_leadership: bool) -> None:
        """Sets whether this node should avoid leadership, and notifies its peers immediately.

        It keeps its current leaderships. When a leader fails, it still campaigns, but last. A node
        that `leads_last` always does that, and this call decides whether it remains a last resort.
        """
        if avoids_leadership != self._is_unfit:
            self._is_unfit = avoids_leadership
            self._announce_fitness()

    def _announce_fitness(self) -> None:
        is_unfit = self._is_unfit or self.disk.slow.is_set()
        self._outbox.avoids_leadership = is_unfit or self.options.leads_last
        self._outbox.is_last_resort = self.options.leads_last and not is_unfit
        self._deferred.is_enabled = not is_unfit  # The node may be about to stop.
        for group in self.groups.values():
            group.core.set_avoids_leadership(self._outbox.avoids_leadership)
        self._outbox.send(beat=True)

    def may_lead(self, node_id: int) -> bool:
        """Returns whether leaderships may be transferred to the node."""
        if node_id == self.node_id:
            return not self._outbox.avoids_leadership
        return self.peers.may_lead(node_id)

    def is_last_resort(self, node_id: int) -> bool:
        """Returns whether the node accepts only the leaderships that no other node can take."""
        if node_id == self.node_id:
            return self._outbox.is_last_resort
        return self.peers.is_last_resort(node_id)

    def possible_leaders(self, node_ids: Collection[int]) -> list[int]:
        """Returns those of the nodes that may lead or, if none may, those that are last resorts."""
        return list(filter(self.may_lead, node_ids)) or list(filter(self.is_last_resort, node_ids))

    def forget_leader(self, group_id: int, *, node_id: int, term: int) -> None:
        """Discards a presumed leader that has replied that it does not lead.

        It may have refused only for a moment. A peer is then asked again, and the local replica
        reports itself in its next turn, which a quiesced one would not have. That turn may wait for
        a tick, so that a request which is refused again and again does not spin.
        """
        self.peers.forget_leader(group_id, node_id=node_id, term=term)
        if node_id == self.node_id and group_id in self.groups:
            self._pending_groups[group_id] = self.groups[group_id]

    def start_first_election(self, group: Group, preferred_nodes: tuple[int, ...]) -> None:
        """Gives a new group a leader without waiting for an election timeout.

        The local replica leaves that to `preferred_nodes` for as long as one of them may lead.
        A last resort leaves it to any other voter that may.
        """
        group.preferred_nodes = preferred_nodes
        first = self._first_candidate(group, preferred_nodes)
        if first in preferred_nodes or (self.options.leads_last and first != self.node_id):
            group.core.expect_leader()
        self._continue_first_election(group)

    def _continue_first_election(self, group: Group) -> None:
        if group.preferred_nodes is None:
            return
        if group.core.leader_id:
            group.preferred_nodes = None
        elif self._first_candidate(group, group.preferred_nodes) == self.node_id:
            group.preferred_nodes = None
            group.campaign()

    def _first_candidate(self, group: Group, preferred_nodes: tuple[int, ...]) -> int:
        """Returns the node that should campaign first in a new group, or 0 if none may lead."""
        voters = map(self.peers.node_of, group.configuration.voters)
        return next(iter(self.possible_leaders((*preferred_nodes, self.node_id, *voters))), 0)

    def set_disk_full(self, disk_full: bool, reserve_bytes: int = 0) -> None:
        """Sets whether this node rejects records. Peers learn it from the next NodeBeat."""
        self.peers.set_full(self.node_id, disk_full, reserve_bytes)

    def node_alive(self, node_id: int) -> bool:
        return node_id == self.node_id or self.peers.is_alive(node_id)

    # --- turns -----------------------------------------------------------------------------------

    def _want(self, group: Group) -> None:
        """Schedules a turn for the group and starts its timers."""
        if group.failure is not None:
            return
        self._pending_groups[group.group_id] = group
        self._awake[group.group_id] = group
        if not self._turn_scheduled and not self._stopped:
            self._turn_scheduled = True
            self._loop.call_soon(self._scheduled_turn)

    def _scheduled_turn(self) -> None:
        self._turn_scheduled = False
        try:
            self._turn()
        except Exception as error:
            self._stop(error, "a turn failed")

    def _turn(self) -> None:
        if self._stopped:
            return
        has_proposals = self._deferred.is_due
        sends_early = has_proposals and self._flushing and self._may_send_early
        if has_proposals and (sends_early or not self._flushing):
            self._propose_deferred()
        turn = TurnBatch()
        wanted, self._pending_groups = self._pending_groups, {}
        if self._uncollected and not self._flushing:
            wanted, self._uncollected = self._uncollected | wanted, {}
        if len(wanted) > _PRIORITIZE_ABOVE_GROUPS:
            wanted = dict(sorted(wanted.items(), key=_priority))
        must_sync, room = False, self.options.turn_bytes_max
        if not self._flushing or self.disk.is_slow_like_others:
            must_sync = self._run_for_groups(wanted, self._collect, turn, False, room)
        elif sends_early:
            self._may_send_early = False
            self._run_for_groups(wanted, self._post_appends, turn, False, room // 4)
        if self._outbox.messages:
            self._outbox.send()  # these messages depend neither on this batch nor on applying
        applied = False
        if self._flushing or not all(map(_postpones_apply, wanted.values())):
            applied = self._run_for_groups(wanted, self._apply, turn, must_sync, room // 4)
        if applied or must_sync:
            # Applied rows can be derived again, so they wait for the next write, read or tick.
            turn.move_to(self.engine.open_batch())
            self._open_bytes += turn.work_bytes
        if must_sync and turn.work_bytes > _LONG_TURN_BYTES:
            # Filling a batch with a huge entry and writing it each take tens of milliseconds.
            self._flushing, self._open_bytes = True, 0
            self._loop.call_soon(self._start_postponed_flush)
        else:
            if self._open_bytes > _OPEN_BYTES_MAX:
                self._write_open_batch()
            if must_sync:
                self._start_flush()
            elif not self._flushing:
                self._collected.clear()
        if self.peers.has_unsent_leads:
            self._outbox.send(beat=True)

    def _propose_deferred(self) -> None:
        """Adds the deferred proposals to the turn that is beginning, without scheduling another."""
        was_scheduled = self._turn_scheduled
        self._turn_scheduled = True
        self._deferred.release()
        self._turn_scheduled = was_scheduled

    def _run_for_groups(
        self,
        wanted: dict[int, Group],
        step_function: Callable[[Group, TurnBatch, bool], bool],
        turn: TurnBatch,
        must_sync: bool,
        bytes_max: int,
    ) -> bool:
        """Runs a step for each group and returns whether any call returned True. A replica error
        stops only that replica. Groups beyond the turn's work budget wait for the next turn."""
        any_true, groups = False, iter(wanted.values())
        ends_at = turn.work_bytes + bytes_max
        for group in groups:
            if group.failure is not None:
                continue
            read_bytes = group.log.read_bytes
            try:
                any_true |= step_function(group, turn, must_sync)
            except OF_ONE_GROUP as error:
                self._stop_group(group, error)
            if turn.rows or turn.earlier:
                turn.assign_to(group)
            turn.work_bytes += GROUP_BYTES + group.log.read_bytes - read_bytes
            if turn.work_bytes >= ends_at:
                if left := {other.group_id: other for other in groups if other.failure is None}:
                    self._pending_groups = left | self._pending_groups
                    self._want(next(iter(left.values())))
                break
        return any_true

    def _run_isolated(self, group: Group, step_function: Callable[[Group], None]) -> None:
        """Runs a step for a replica unless it has stopped. An error stops only that replica."""
        if group.failure is None:
            try:
                step_function(group)
            except OF_ONE_GROUP as error:
                self._stop_group(group, error)

    def _collect(self, group: Group, batch: TurnBatch, _: bool) -> bool:
        """Collects a group's writes and messages. Returns whether the batch needs an fsync."""
        if group.core.configuration.learners:
            self._laggards.notice(group)
        may_write = not self._flushing
        messages, must_sync, install = group.collect(batch, may_write)
        if messages:
            self._outbox.post(group, messages)
        if install is not None:
            self._fetcher.fetch(group)
        if may_write:
            self._collected.append(group)
        return must_sync

    def _post_appends(self, group: Group, _batch: TurnBatch, _must_sync: bool) -> bool:
        if messages := group.take_appends():
            self._outbox.post(group, messages)
        return False

    def _apply(self, group: Group, batch: TurnBatch, must_sync: bool) -> bool:
        """Applies a group's committed entries and returns whether there were any.

        A follower postpones this until its flush has started or ended, because the leader waits for
        that flush, while no request waits for a follower to apply.
        """
        core = group.core
        is_due = not group.postpones_apply and core.has_committed
        applied = is_due and (not must_sync or group.is_leader)
        if applied:
            is_due = group.apply(batch)
            self.checkpointer.has_applied = True
        leads_here = False
        if core.leadership is not None and group.is_leader:
            leads_here = not core.leadership.transferee
            if applied:
                self._commit_notifier.applied(group)
        self.peers.observe(
            group.group_id,
            term=0 if core.is_salvaged else core.term,
            node_id=self.peers.replica_nodes.get(core.leader_id, 0),
            leads_here=leads_here,
        )
        if is_due and applied:
            self._want(group)
        elif is_due:
            self._pending_groups[group.group_id] = group
        elif self._flushing:
            self._uncollected[group.group_id] = group
            if core.leadership is None:
                group.notice_lost_leadership()  # The flush may never end.
        return applied

    def _write_open_batch(self) -> None:
        self._open_bytes = 0
        self.engine.write(self.engine.open_batch())

    def request_flush(self) -> None:
        """Starts a flush for writes that belong to no group, unless one is running. Call it only
        between turns."""
        if not self._stopped and not self._flushing:
            try:
                self._start_flush()
            except StorageError as error:
                self._stop(error, "the disk failed")

    def _start_postponed_flush(self) -> None:
        self._flushing = False
        self.request_flush()

    def _start_flush(self) -> None:
        assert not self._flushing, "a flush is under way"
        self._flushing, self._open_bytes = True, 0
        self._may_send_early = not self.load.current.is_short_of_cpu
        self.disk.flush_began()
        self.engine.start_sync(self._flushed)

    def _flushed(self, failure: StorageError | None) -> None:
        """Sends the replies that waited for the flush, and runs a turn for any other work."""
        if self._stopped:
            return
        if failure is not None:
            self._stop(failure, "a flush failed")
            return
        self._flushing = self._may_send_early = False
        collected, self._collected = self._collected, []
        try:
            self.disk.flush_ended(self.engine.last_flush_ms())
            for group in collected:
                self._run_isolated(group, self._synced)
            if self._pending_groups or self._uncollected:
                self._turn()
            elif self._outbox.messages:
                self._outbox.send()
        except Exception as error:
            self._stop(error, "a turn failed")

    def _synced(self, group: Group) -> None:
        if messages := group.synced():
            self._outbox.post(group, messages)
        core = group.core
        # Only followers postpone, and a flush gives them no new output.
        if not group.postpones_apply and (core.has_committed or core.has_output):
            self._pending_groups[group.group_id] = group  # the next turn follows immediately
            self._awake[group.group_id] = group

    # --- timers ----------------------------------------------------------------------------------

    async def _tick_loop(self) -> None:
        loop = asyncio.get_running_loop()
        tick_s = self.options.tick_ms / 1000
        due = loop.time() + tick_s
        self.running_clock.tick()  # A slow start has stopped it, like a pause.
        while True:
            await asyncio.sleep(max(0.0, due - loop.time()))
            # Let pending input be read before counting a peer as silent. A stall of this process
            # counts as one tick, whatever its length.
            for _ in range(3):
                await asyncio.sleep(0)
            due = max(due + tick_s, loop.time() + tick_s / 2)
            await self._tick()

    async def _tick(self) -> None:
        self._ticks += 1
        self.running_clock.tick()
        self.time.tick()
        self._intake.tick()
        if len(self._pending_groups) < _ELECTION_BACKLOG_MAX:
            self._clocks.process_node_failures()
            for group in self._clocks.probe(self._ticks):
                self._want(group)
        for node_id in self.peers.tick():
            logger.warning("node %d is silent for %d ticks", node_id, self.peers.silence_ticks)
            self.peers.forget_leads_of(node_id)
            self._clocks.node_gone(node_id)
        for number, group in enumerate(list(self._awake.values()), 1):
            self._run_isolated(group, self._tick_group)
            if not number % _TICK_SLICE_GROUPS:
                await asyncio.sleep(0)
        if self._pending_groups:
            self._turn()
        if self._open_bytes:
            self._write_open_batch()
        self._check_disk()
        self.checkpointer.tick(self.groups)
        if self._ticks % _EXPIRY_TICKS == 0:
            self._catch_ups.expire()
        if self._ticks % self.options.beat_ticks == 0:
            self.load.tick()
            self._outbox.send(beat=True)

    def _check_disk(self) -> None:
        self.disk.tick(is_under_pressure=self.engine.pressure >= 1.0)
        if not (self._flushing or self._stopped) and self.disk.wants_flush:
            self.engine.write(self.engine.new_batch())  # Without a write, nothing would be synced.
            self._start_flush()

    def _tick_group(self, group: Group) -> None:
        self.checkpointer.consider(group)
        if group.preferred_nodes is not None:
            self._continue_first_election(group)
        if group.tick():
            self._open_bytes += ROW_BYTES
        if self._ticks % _LAGGARD_TICKS == 0:
            self._laggards.notice(group)
        if self._clocks.tick(group, self.disk.write_ticks(group.core.configuration)):
            self._pending_groups[group.group_id] = group

    # --- Receiver --------------------------------------------------------------------------------

    def receive(self, peer: Peer, envelope: Envelope) -> None:
        if self._stopped:
            return
        if envelope.beat is not None and envelope.beat.disk_hangs:
            self.peers.disk_hangs(peer.node_id)
            return
        heard = self.peers.heard(peer, envelope.beat)
        if envelope.beat is not None:
            self.time.heard(peer.node_id, envelope.beat)
        if heard is News.ANOTHER_PROCESS:
            self._clocks.node_restarted(peer.node_id)
        elif heard is News.BACK:
            self._clocks.node_back(peer.node_id)
        for group_id, message in envelope.messages:
            group = self.groups.get(group_id)
            if group is None:
                if type(message) is PreVote:
                    self._keep_early_pre_vote(group_id, peer.node_id, message)
                continue
            core = group.core
            if group.failure is not None or message.to != core.replica_id or core.is_salvaged:
                continue  # addressed to a former or future replica, or to one that must not answer
            is_known = self.peers.replica_nodes.get(message.sender) == peer.node_id
            if not (is_known or self.peers.replica_is_on(group_id, message.sender, peer.node_id)):
                logger.error(
                    "node %d sent a message of replica %d, which it does not have",
                    peer.node_id,
                    message.sender,
                )
                continue
            try:
                divergences = self.divergences
                if type(message) in divergences.checked and divergences.rejects(group, message):
                    continue
                if type(message) is Heartbeat and message.leader_commit > core.log.last_index:
                    raise LostDurableData(  # for example, an older copy of the data directory
                        f"group {group_id} ends at {group.last_index} here, and this node had"
                        f" acknowledged {message.leader_commit}"
                    )
                if type(message) is AppendEntries and not self._intake.takes(group, message):
                    group.refused_index = message.entries[-1].index
                    continue  # the leader treats it as lost and resends it
                self._awake[group_id] = group
                group.step(message)
            except OF_ONE_GROUP as error:
                self._stop_group(group, error)
            except StorageError as error:
                self._stop(error, "the disk failed")
                return
        if envelope.beat is not None and envelope.beat.leads is not None:
            # This comes last: the messages may have quiesced groups that the node no longer leads.
            self._clocks.node_leads(peer.node_id, envelope.beat.leads)

    def _keep_early_pre_vote(self, group_id: int, node_id: int, message: PreVote) -> None:
        """Keeps a pre-vote for a new group until its local replica exists. Other nodes may create
        theirs slightly earlier, and this saves the first leader from retrying."""
        self._early_pre_votes.pop(group_id, None)
        self._early_pre_votes[group_id] = node_id, message
        if len(self._early_pre_votes) > _EARLY_PRE_VOTES_MAX:
            del self._early_pre_votes[next(iter(self._early_pre_votes))]

    def peer_connected(self, node_id: int) -> None:
        self.peers.resend_leads(node_id)

    def peer_lost(self, node_id: int) -> None:
        """Handles a broken stream. Recent messages may be lost, so leaders return to probing that
        node's replicas. The node counts as down unless it reconnects soon."""
        self.peers.connection_lost(node_id)
        for group in self._awake.values():
            for member, progress in group.core.progress.items():
                if progress.inflight and self.peers.node_of(member) == node_id:
                    group.core.unreachable(member)

    async def repair(self, group: Group, index: int) -> bool:
        """Repairs a corrupt entry, or the derived rows if `index` is 0, from another replica.
        Returns whether the data is now readable."""
        return await self._repairer.repair(group, index)

    async def repair_pages(self, group: Group, begin: bytes, end: bytes) -> bool:
        """Does the same for the entries and rows among the pages with begin <= name < end."""
        return await self._repairer.repair_pages(group, begin, end)

    async def groups_without_room(self) -> list[int]:
        return await self._intake.groups_without_room()

    async def catch_up(self, request: CatchUpRequest) -> AsyncIterator[CatchUpChunk]:
        group = self.groups.get(request.group_id)
        if group is None or group.failure is not None:
            raise PeerError("NOT_FOUND", f"group {request.group_id} is not here")
        if request.from_replica != group.replica_id:
            raise PeerError("NOT_FOUND", f"replica {request.from_replica} is not here")
        self._laggards.notice(group)
        is_urgent = self._laggards.is_urgent(group, request.to_replica)
        served = self._catch_up_server.serve(group, request, is_urgent=is_urgent)
        async with closing(served) as chunks:
            async for chunk in chunks:
                if chunk.size_bytes > _SMALL_CATCH_UP_BYTES:
                    chunk.size_bytes = self._compressed_bytes(chunk.size_bytes)
                yield chunk

    def _compressed_bytes(self, size_bytes: int) -> int:
        """Scales a size by how well this node's data compresses. It visits every group."""
        groups = self.groups.values()
        total = sum(group.log.log_bytes + group.snapshots.usage.live_bytes() for group in groups)
        return min(size_bytes, size_bytes * self.space.used_bytes() // max(1, total))


def _priority(wanted: tuple[int, Group]) -> int:
    """Orders a large backlog of groups: first the controller, on which all others depend, then the
    groups with waiting clients."""
    group_id, group = wanted
    return 0 if group_id == CONTROLLER_GROUP_ID else 1 if group.is_awaited else 2
