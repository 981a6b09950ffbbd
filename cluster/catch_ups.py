"""Tracks and paces the catch-ups of this node's replicas.

A catch-up lasts from the first request for a checkpoint, or the first report of the leader
(laggards.py), until the replica has replayed the leader's log. Both parts count against this node's
limit: the fetcher pauses between chunks, and the leader asks for a grant before it sends entries.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping

from google.protobuf.empty_pb2 import Empty

from cluster.calls import PeerCalls, peer_method
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.group import Group
from cluster.interfaces import CatchUpChunk
from cluster.raft.messages import data_bytes
from cluster.transfers import TransferKind, Transfers
from cluster.v1 import calls_pb2 as pb

REPORT = peer_method("catch_up.report", pb.LagRequest, pb.LagResponse)
GRANT = peer_method("catch_up.grant", Empty, pb.Grant)

_GRANT_BYTES_MAX = 128 << 10  # The leader reads this much at once.


class CatchUp:
    """The catch-up of one replica."""

    def __init__(self, transfers: Transfers, group: Group) -> None:
        self._transfers = transfers
        self.transfer = transfers.begin(TransferKind.CATCH_UP, group.group_id)
        self.transfer.is_urgent = group.group_id == CONTROLLER_GROUP_ID
        self.hurry: Callable[[], None] | None = None  # It is set while the fetcher has the replica.
        self.reported_until = 0.0
        self.checkpoint_index = 0  # of the running or the successful fetch
        self.usage = group.snapshots.usage
        self.kept_bytes = 0  # the pages that the running fetch leaves out
        self.credit_bytes = 0  # appended by the leader during the fetch, and exempt from the limit

    async def receive(self, chunk: CatchUpChunk, *, unless: Callable[[], bool]) -> None:
        """Counts a chunk, and waits until the limit allows it or `unless` returns True."""
        if chunk.meta is not None:
            self.checkpoint_index = chunk.meta.index
            self.kept_bytes = self.usage.live_bytes() if chunk.is_difference else 0
        page_bytes = chunk.page_bytes
        size = data_bytes(chunk.entries) + page_bytes
        self.usage.staged_bytes += page_bytes
        self.transfer.advance(size)
        unpaid = size
        while unpaid > 0 and not unless():
            # Credit that arrives during a long pause shortens it.
            credit = min(unpaid, self.credit_bytes)
            self.credit_bytes -= credit
            part = min(unpaid - credit, self._transfers.slice_bytes or unpaid)
            await self.transfer.pace(part, unless=unless)
            unpaid -= credit + part

    def fetch_ended(self, installed_index: int) -> None:
        if self.checkpoint_index != installed_index:
            self.checkpoint_index = 0
            self.usage.deleted_bytes += self.usage.staged_bytes if self.kept_bytes else 0
        self.usage.staged_bytes = self.credit_bytes = self.kept_bytes = 0


class CatchUps:
    """Holds the catch-ups of this node's replicas, and answers their leaders."""

    def __init__(self, transfers: Transfers, groups: Mapping[int, Group]) -> None:
        self._transfers = transfers
        self._groups = groups
        self._all: dict[Group, CatchUp] = {}

    def serve(self, calls: PeerCalls) -> None:
        calls.serve(REPORT, self._take_report)
        calls.serve(GRANT, self._grant)

    @contextlib.contextmanager
    def fetching(self, group: Group, hurry: Callable[[], None]) -> Iterator[CatchUp]:
        """Lists a replica that needs a checkpoint. `hurry` is called when it becomes urgent."""
        catch_up = self._of(group)
        catch_up.hurry = hurry
        try:
            yield catch_up
        finally:
            catch_up.hurry = None
            catch_up.transfer.awaits_space = False
            self._end_if_over(group, catch_up)

    def expire(self) -> None:
        """Ends the catch-ups on which no leader reports any more."""
        for group, catch_up in list(self._all.items()):
            self._end_if_over(group, catch_up)

    def _of(self, group: Group) -> CatchUp:
        if group not in self._all:
            self._all[group] = CatchUp(self._transfers, group)
        return self._all[group]

    def _end_if_over(self, group: Group, catch_up: CatchUp) -> None:
        if catch_up.hurry is None and catch_up.reported_until <= asyncio.get_running_loop().time():
            del self._all[group]
            catch_up.transfer.end()

    async def _take_report(self, request: pb.LagRequest) -> pb.LagResponse:
        response = pb.LagResponse(is_limited=bool(self._transfers.limit_bytes_per_s))
        valid_until = asyncio.get_running_loop().time() + request.valid_ms / 1000
        for lag in request.lags:
            group = self._groups.get(lag.group_id)
            if group is None or group.failure is not None or group.replica_id != lag.replica_id:
                continue
            catch_up = self._of(group)
            catch_up.reported_until = 0.0 if lag.is_last else valid_until
            self._take_lag(catch_up, lag)
            response.fetched.add(
                replica_id=group.replica_id,
                held_index=max(group.reusable_index, group.log.staged_index),
                checkpoint_index=catch_up.checkpoint_index,
            )
            self._end_if_over(group, catch_up)
        return response

    def _take_lag(self, catch_up: CatchUp, lag: pb.Lag) -> None:
        transfer = catch_up.transfer
        is_fetching = catch_up.hurry is not None and catch_up.checkpoint_index > 0
        if is_fetching and self._transfers.limit_bytes_per_s:
            catch_up.credit_bytes += lag.appended_bytes
        is_running = is_fetching or lag.sent_bytes > 0
        transfer.advance(lag.sent_bytes, added_bytes=lag.appended_bytes if is_running else 0)
        if lag.is_last:
            return
        left_bytes = max(0, lag.missing_bytes - catch_up.usage.staged_bytes - catch_up.kept_bytes)
        transfer.total_bytes = transfer.done_bytes + left_bytes
        was_urgent, transfer.is_urgent = transfer.is_urgent, lag.is_urgent
        if lag.is_urgent and not was_urgent and catch_up.hurry is not None:
            catch_up.hurry()

    async def _grant(self, _request: Empty) -> pb.Grant:
        size = min(self._transfers.slice_bytes, _GRANT_BYTES_MAX)
        await self._transfers.pace(size)
        return pb.Grant(size_bytes=size)
