"""Recognizes a node that has been restored from an old copy of its data.

Such a node has forgotten the entries that it acknowledged and the votes that it cast since the
copy was made. Together with a node that merely lags behind, it could elect a leader that lacks
committed entries. Its own files cannot show this, but its peers can: each node stores the latest
*run* of every peer that it has seen, which is the time from one start of that peer to its end.

For example, node 3 has seen the fifth start of node 2. If node 2 then reports its fifth start again
with another boot id, its data is from before the first of those. A copy that was taken during the
last run has the right number of starts, so a node also counts the periods for which it has run.

The peers refuse the node (admission.py). It then marks its replicas as salvaged (salvaged.py), so
that they vote no more and are copied anew, and raises its counters above what the peers have seen.

Nothing is recognized if no peer that is running has seen the node after the copy was made.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import NoReturn

from google.protobuf.empty_pb2 import Empty

from cluster.calls import peer_method
from cluster.controller.access import ControllerAccess
from cluster.host import Host
from cluster.identity import Identity
from cluster.interfaces import Engine, Peer, Run, StorageError, WriteBatch
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

# Snapshots of all nodes that are less than this apart count as taken at the same time.
PERIOD_S = 300.0
_FORMER_BOOTS_MAX = 16
_JUMP = 1 << 20  # more starts and periods than a node has in ten years
_TELL_TIMEOUT_S = 2.0
_TELL = peer_method("runs.tell", pb.NodeRun, Empty)

# These are outside every group's key range; see node/store/storage/keys.py.
_STARTS_KEY = b"\xff" * 8 + b"b"  # Release 0.8.0 advances only this row.
_RUN_PREFIX = b"\xff" * 8 + b"r"
_RUN_PREFIX_END = b"\xff" * 8 + b"s"


class NodeRestored(Exception):
    """The peers have seen a later state of this node, which must restart to be admitted."""


def begin_run(engine: Engine, identity: Identity) -> None:
    """Counts this start, and sets `identity.run`. Raises StorageError.

    The caller must flush the engine before the node contacts a peer.
    """
    starts = int.from_bytes(engine.get(_STARTS_KEY) or b"")
    last = pb.NodeRun.FromString(engine.get(_key(identity.node_id)) or b"")
    former = [last.boot_id, *last.former_boot_ids] if 0 < last.starts == starts else []
    identity.run = Run(starts + 1, tuple(former[:_FORMER_BOOTS_MAX]), max(last.periods, 1))
    batch = engine.new_batch()
    _put_own(batch, _message(identity.peer))
    engine.write(batch)


class Runs:
    """Advances the current run of this node, and stores the latest run of each peer."""

    def __init__(
        self,
        identity: Identity,
        host: Host,
        controller: ControllerAccess,
        failed: Callable[[BaseException], None],
    ) -> None:
        self._host = host
        self._controller = controller
        self._failed = failed
        rows = host.engine.scan(_RUN_PREFIX, _RUN_PREFIX_END)
        stored = (pb.NodeRun.FromString(value) for _, value in rows)
        self._latest = {run.node_id: run for run in stored}
        self._own = _message(identity.peer)
        self._is_restarting = False
        host.calls.serve(_TELL, self._learn)

    async def count_periods(self) -> NoReturn:
        """Tells the peers a number only one period after it was stored, when it is durable."""
        host = self._host
        while True:
            await asyncio.sleep(PERIOD_S)
            if self._is_restarting or not self._controller.has_refreshed:
                continue  # A restored node that waits for its peers must not catch up with them.
            for node_id in filter(host.node_alive, host.peers.nodes):
                await host.calls.try_ask(node_id, _TELL, self._own, _TELL_TIMEOUT_S)
            self._own.periods += 1
            self._write_own(host.engine.new_batch())

    def is_restored(self, peer: Peer) -> bool:
        """Returns whether the process lacks a part of its node's past that this node has seen."""
        seen = self._stored(peer.node_id)
        run = peer.run
        if seen.incarnation != peer.incarnation or not run.starts:
            return False
        starts_since = run.starts - seen.starts
        if starts_since <= 0:
            return (run.starts, peer.boot_id) != (seen.starts, seen.boot_id)
        boot_ids = run.former_boot_ids
        if starts_since <= len(boot_ids) and boot_ids[starts_since - 1] != seen.boot_id:
            return True
        return 0 < run.periods < seen.periods

    def note_admitted(self, peer: Peer) -> None:
        """Needs no flush of its own, because the peer's registration causes one."""
        seen = self._stored(peer.node_id)
        if peer.run.starts and (seen.starts, seen.boot_id) != (peer.run.starts, peer.boot_id):
            self._keep(_message(peer))

    def refused(self, reason: str) -> None:
        """Handles a peer's refusal of this node as restored."""
        if self._is_restarting:
            return
        self._is_restarting = True
        batch = self._host.engine.new_batch()
        # A controller leader has been working with this data, so the peer is the one that is late.
        if not self._controller.has_refreshed:
            logger.critical("%s. Its replicas do not vote until they have been copied anew", reason)
            self._host.salvage_marks.mark_restored(batch)
        self._own.starts += _JUMP
        self._own.periods += _JUMP
        self._write_own(batch)
        self._failed(NodeRestored(reason))

    async def _learn(self, told: pb.NodeRun) -> Empty:
        seen = self._stored(told.node_id)
        if seen.boot_id == told.boot_id and seen.periods < told.periods:
            seen.periods = told.periods
            self._keep(seen)
            self._host.request_flush()
        return Empty()

    def _stored(self, node_id: int) -> pb.NodeRun:
        return self._latest.get(node_id, pb.NodeRun())

    def _write_own(self, batch: WriteBatch) -> None:
        _put_own(batch, self._own)
        self._write(batch)
        self._host.request_flush()

    def _keep(self, run: pb.NodeRun) -> None:
        self._latest[run.node_id] = run
        batch = self._host.engine.new_batch()
        batch.put(_key(run.node_id), run.SerializeToString())
        self._write(batch)

    def _write(self, batch: WriteBatch) -> None:
        try:
            self._host.engine.write(batch)
        except StorageError as error:
            self._failed(error)


def _put_own(batch: WriteBatch, run: pb.NodeRun) -> None:
    batch.put(_STARTS_KEY, run.starts.to_bytes(8))
    batch.put(_key(run.node_id), run.SerializeToString())


def _key(node_id: int) -> bytes:
    return _RUN_PREFIX + node_id.to_bytes(8)


def _message(peer: Peer) -> pb.NodeRun:
    run = peer.run._asdict()
    return pb.NodeRun(
        node_id=peer.node_id, incarnation=peer.incarnation, boot_id=peer.boot_id, **run
    )
