"""Access to the controller from any node: proposing commands and waiting for catalog changes.

Every node applies the controller's log, so reads are local (`machine.catalog`). Writes are
forwarded to the leader in a peer call. A command with an unknown outcome is resent, so every
command is idempotent or harmless when repeated (see commands.py). One whose repeat could undo a
later change is sent in a CommandBatch with one of the `batch_ids`.

While the local catalog is below SERVED_VERSION_MIN, the controller counts as unavailable, except
for the commands that lead to that version (cluster/old_catalog.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

from google.protobuf.empty_pb2 import Empty

from cluster import features
from cluster.calls import peer_method
from cluster.controller import commands as c
from cluster.controller.catalog import Catalog
from cluster.controller.losses import is_lost, lost_with, names_of
from cluster.controller.machine import CatalogMachine
from cluster.controller.model import CONTROLLER_GROUP_ID, Member
from cluster.controller.tables import Changes
from cluster.errors import ControllerUnavailable, ProposalLost, ProposalOutcomeUnknown
from cluster.host import Host
from cluster.interfaces import PeerError
from cluster.raft.errors import RaftRefused
from cluster.v1 import calls_pb2 as pb

_VERSION = peer_method("controller.version", Empty, pb.CatalogVersion)
_ATTEMPT_MS_MAX = 3_000
_PAUSE_S = 0.05
_NO_LEADER = "no leader is known; there is one while a majority of its voters is up"
_TOO_OLD = "the catalog is yet to be founded, or to be upgraded from an old release"
_FOR_ANY_VERSION = c.Found, c.RegisterMember, c.SetCatalogMachineVersion, c.NoteRecovery

Propose = Callable[[c.CatalogCommand], Awaitable[c.CatalogReply]]  # ControllerAccess.propose


class ControllerAccess:
    """A node's client of the controller, and the server for commands that other nodes forward.

    `propose` succeeds only once the host has its controller replica, and the other nodes have
    theirs.
    """

    def __init__(self, host: Host, machine: CatalogMachine, boot_id: str) -> None:
        self._host = host
        self._machine = machine
        # The time keeps the ids unique if a snapshot of a virtual machine rewinds this process.
        self.batch_ids = (f"{boot_id}/{host.time.now_ms()}/{number}" for number in count())
        self._propose_method = machine.codec.command_method("controller.propose")
        self._base_log_ms = 0  # log time and monotonic time when this replica became leader
        self._base_monotonic_ms = 0
        self._version_waiters: list[tuple[int, asyncio.Future[None]]] = []
        # The stored commit index is only a hint. Until the first refresh, the catalog can therefore
        # lack changes that this node applied before it restarted.
        self.has_refreshed = False
        machine.on_leadership(self._leadership_changed)
        machine.on_change(self._catalog_changed)
        host.calls.serve(self._propose_method, self._serve)
        host.calls.serve(_VERSION, self._serve_version)

    @property
    def catalog(self) -> Catalog:
        return self._machine.catalog

    @property
    def leader_node(self) -> int:
        """The node id of the controller leader, or 0 if none is known."""
        return self._host.peers.leader_node(CONTROLLER_GROUP_ID)

    @property
    def is_too_old(self) -> bool:
        """Whether the local catalog is below SERVED_VERSION_MIN, as an empty one is too."""
        return self.catalog.counters.machine_version < features.SERVED_VERSION_MIN

    async def propose(
        self, command: c.CatalogCommand, *, timeout_ms: int = 10_000
    ) -> c.CatalogReply:
        """Proposes a command, retrying across leader changes, and returns the reply.

        The reply may be CatalogRefused. On return, the local catalog includes the command's effect.
        Raises ControllerUnavailable.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_ms / 1000
        last_error = _NO_LEADER
        while (left := deadline - loop.time()) > 0:
            known = self._host.peers.leader_of(CONTROLLER_GROUP_ID)
            try:
                if known is None:
                    async with asyncio.timeout(left):
                        await self._host.peers.leader_change(CONTROLLER_GROUP_ID, None)
                    continue
                if self.is_too_old and not isinstance(command, _FOR_ANY_VERSION):
                    last_error = _TOO_OLD
                    async with asyncio.timeout(left):
                        await self.await_served_version()
                    continue
                reply = await self._send_to_leader(known[0], command, min(left, self._attempt_s()))
                if (
                    isinstance(reply, c.CatalogRefused)
                    and reply.reason == c.CatalogReason.MEMBER_GONE
                ):
                    return reply  # this node's catalog receives no more updates
                async with asyncio.timeout_at(deadline):
                    await self.shows(reply.version)
                return reply
            except (PeerError, RaftRefused, ProposalLost, ProposalOutcomeUnknown) as error:
                last_error = str(error)
                await asyncio.sleep(min(_PAUSE_S, left))
            except TimeoutError:
                last_error = f"{last_error}; the time ran out"
        raise ControllerUnavailable(f"the controller did not answer: {last_error}")

    async def ask_leader(self, command: c.CatalogCommand) -> c.CatalogReply:
        """Sends a command once, and does not wait for the local catalog. Raises PeerError."""
        timeout_s = self._attempt_s()
        return await self._host.calls.ask(
            self.leader_node, self._propose_method, command, timeout_s=timeout_s
        )

    def _attempt_s(self) -> float:
        return self._host.disk.allowing_for_writes(_ATTEMPT_MS_MAX / 1000)

    async def _send_to_leader(
        self, node_id: int, command: c.CatalogCommand, timeout_s: float
    ) -> c.CatalogReply:
        if node_id == self._host.node_id:
            async with asyncio.timeout(timeout_s):
                return await self._propose_here(command)
        return await self._host.calls.ask(
            node_id, self._propose_method, command, timeout_s=timeout_s
        )

    async def _serve(self, command: c.CatalogCommand) -> c.CatalogReply:
        """Serves a command forwarded by another node. Raises PeerError."""
        try:
            return await self._propose_here(command)
        except RaftRefused as error:
            raise PeerError("NOT_LEADER", str(error)) from error
        except (ProposalLost, ProposalOutcomeUnknown) as error:
            raise PeerError("RETRY", str(error)) from error

    async def _propose_here(self, command: c.CatalogCommand) -> c.CatalogReply:
        group = self._host.groups.get(CONTROLLER_GROUP_ID)
        if group is None:
            raise PeerError("NOT_LEADER", "the controller has no replica here")
        if isinstance(command, c.RegisterMember) and group.is_leader:
            refused = self._refuse_duplicate_id(command.member)
            if refused is not None:
                return refused
        if self.is_too_old and isinstance(command, c.ReplaceReplica):  # It comes by `ask_leader`.
            raise PeerError("BUSY", _TOO_OLD)
        reply = await group.propose(self._machine.codec.encode_command(command, self._stamp()))
        assert isinstance(reply, c.CatalogReply), f"{reply!r} is not a reply of the catalog"
        return reply

    def _refuse_duplicate_id(self, announced: c.Announcement) -> c.CatalogRefused | None:
        """Rejects an empty node with an existing member's id, unless it may replace that member.

        Normally it is that member after losing its disk. It could also be another machine, or have
        started before its disk was mounted; replacing the member would then destroy a healthy node
        that is merely restarting. The node therefore waits as long as a removal would, and for an
        operator's decision if data would be lost. Only the leader can make this check, because
        liveness is not replicated state.
        """
        member = self.catalog.member(announced.node_id)
        if member is None or member.incarnation == announced.incarnation:
            return None
        if self.catalog.is_gone(announced.node_id, announced.incarnation):
            return None  # the catalog will reject it as gone
        why, is_needed = self._replacement_blocker(member, announced)
        if not why:
            return None
        return c.CatalogRefused(
            version=self.catalog.version,
            reason=c.CatalogReason.MEMBER_NEEDED if is_needed else c.CatalogReason.ALREADY_EXISTS,
            message=f"{member.label} is a member already, at {member.peer_endpoint}, and has"
            f" data; this node has the same node_id and is empty. {why}. If this is another"
            " machine, give it another node_id; if its disk is not mounted, stop it and mount that",
        )

    def _replacement_blocker(self, member: Member, announced: c.Announcement) -> tuple[str, bool]:
        """Returns why an empty node may not replace the member yet, or "" if it may, and whether
        the reason is that a group needs the member's data."""
        host, catalog, node_id = self._host, self.catalog, member.node_id
        silent_ms = host.peers.silent_ticks(node_id) * host.options.tick_ms
        gone = frozenset((node_id,))
        small = (row for row in catalog.groups_on(node_id) if len(row.observed.voters) < 3)
        is_needed = any(is_lost(catalog, row, without=gone) for row in small)
        if silent_ms < host.options.dead_after_ms:
            return (
                "It takes the member's place when that was silent for"
                f" {host.options.dead_after_ms / 1000:g} s, now it is {silent_ms / 1000:.0f} s"
            ), is_needed
        alive = frozenset(m.node_id for m in catalog.members() if host.node_alive(m.node_id))
        is_elsewhere = announced.peer_endpoint != member.peer_endpoint
        if is_elsewhere and any(worker.node_id in alive for worker in catalog.workers_of(node_id)):
            return "Other workers of the member are still running", is_needed
        lost = lost_with(catalog, node_id, alive, is_led=lambda g: host.peers.leader_node(g) > 0)
        if not lost:
            return "", False
        return (
            f"It cannot take the member's place: no majority would be left of"
            f" {names_of(catalog, lost)}. Start the nodes that are down; or give up what only the"
            f" member has, with `quorumq cluster remove-node {node_id} --force`"
        ), True

    def _stamp(self) -> c.CatalogStamp:
        """Returns the times for a command. The wall time is the cluster's, not this node's."""
        elapsed = self._host.clock.monotonic_ms() - self._base_monotonic_ms
        wall_ms = self._host.time.now_ms()
        return c.CatalogStamp(log_time_ms=self._base_log_ms + elapsed, wall_ms=wall_ms)

    def _leadership_changed(self, term: int, is_leader: bool) -> None:
        if is_leader:
            self._base_log_ms = self.catalog.counters.log_time_ms
            self._base_monotonic_ms = self._host.clock.monotonic_ms()

    # --- waiting for changes ---------------------------------------------------------------------

    async def refresh(self, *, timeout_ms: int = 10_000) -> None:
        """Waits until the local catalog includes everything committed before this call, and at
        least SERVED_VERSION_MIN. Raises ControllerUnavailable."""
        deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
        await self.catch_up(timeout_ms=timeout_ms)
        if self.is_too_old:
            try:
                async with asyncio.timeout_at(deadline):
                    await self.await_served_version()
            except TimeoutError:
                raise ControllerUnavailable(f"the controller is not ready: {_TOO_OLD}") from None
        self.has_refreshed = True

    async def await_served_version(self) -> None:
        """Waits until the local catalog has reached SERVED_VERSION_MIN."""
        while self.is_too_old:
            await self.shows(self.catalog.version + 1)

    async def catch_up(self, *, timeout_ms: int = 10_000) -> None:
        """Works like `refresh`, but accepts a founded cluster of any machine version."""
        last_error = _NO_LEADER
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while True:
                    try:
                        await self.shows(max(1, await self._leaders_version(timeout_ms)))
                        return
                    except (PeerError, RaftRefused) as error:
                        last_error = str(error)
                        await asyncio.sleep(_PAUSE_S)
        except TimeoutError:
            raise ControllerUnavailable(f"the controller did not answer: {last_error}") from None

    async def _leaders_version(self, timeout_ms: int) -> int:
        known = self._host.peers.leader_of(CONTROLLER_GROUP_ID)
        while known is None:
            await self._host.peers.leader_change(CONTROLLER_GROUP_ID, None)
            known = self._host.peers.leader_of(CONTROLLER_GROUP_ID)
        if known[0] == self._host.node_id:
            return await self._version_here()
        timeout_s = min(timeout_ms, _ATTEMPT_MS_MAX) / 1000
        answer = await self._host.calls.ask(known[0], _VERSION, Empty(), timeout_s=timeout_s)
        return answer.version

    async def _serve_version(self, _request: Empty) -> pb.CatalogVersion:
        """Returns the leader's catalog version to another node. Raises PeerError."""
        try:
            return pb.CatalogVersion(version=await self._version_here())
        except RaftRefused as error:
            raise PeerError("NOT_LEADER", str(error)) from error

    async def _version_here(self) -> int:
        group = self._host.groups.get(CONTROLLER_GROUP_ID)
        if group is None:
            raise PeerError("NOT_LEADER", "the controller has no replica here")
        await group.read_index()
        return self.catalog.version

    async def shows(self, version: int) -> None:
        """Waits until the local catalog has reached `version`."""
        if self.catalog.version >= version:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._version_waiters.append((version, future))
        await future

    def _catalog_changed(self, changes: Changes) -> None:
        waiting = []
        for version, future in self._version_waiters:
            if future.done():
                continue
            if changes.version >= version:
                future.set_result(None)
            else:
                waiting.append((version, future))
        self._version_waiters = waiting
