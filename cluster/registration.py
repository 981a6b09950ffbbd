"""Registers this node in the catalog after every start, and detects its removal.

Only the cluster knows whether this incarnation is still a member. A removed node has to ask,
because the other nodes no longer contact it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from cluster.controller import commands as c
from cluster.controller.access import ControllerAccess
from cluster.controller.model import CONTROLLER_GROUP_ID, Member, UnknownMachineVersion
from cluster.errors import ControllerUnavailable
from cluster.founding import REGISTER, Membership
from cluster.host import Host
from cluster.identity import is_from_empty_node
from cluster.interfaces import PeerError, shown

logger = logging.getLogger(__name__)

_FOUND_RETRY_S = 0.1
_REGISTER_RETRY_S = 1.0
_REGISTER_TIMEOUT_S = 2.0
_LEADERLESS_TIMEOUT_S = 3.0


class NotAMember(Exception):
    """This incarnation was removed or replaced, or belongs to a different cluster than its initial
    peers."""


class Registration:
    """`failed` receives NotAMember or UnknownMachineVersion when the node must stop."""

    def __init__(
        self,
        *,
        me: c.Announcement,
        host: Host,
        controller: ControllerAccess,
        failed: Callable[[BaseException], None],
    ) -> None:
        self._me = me
        self._host = host
        self._controller = controller
        self._failed = failed

    async def run(self, membership: Membership) -> None:
        """Founds the catalog if this node is the first controller leader, and then registers this
        node. Runs until cancelled."""
        catalog = self._controller.catalog
        peers = self._host.peers
        while not catalog.cluster_id:
            if membership.founders and self._host.groups[CONTROLLER_GROUP_ID].is_leader:
                await self._propose(
                    c.Found(cluster_id=membership.cluster_id, members=membership.founders)
                )
            elif len(membership.founders) == 1 and not peers.leader_of(CONTROLLER_GROUP_ID):
                # A sole founder leads after two flushes, long before the next retry.
                with suppress(TimeoutError):
                    async with asyncio.timeout(_FOUND_RETRY_S):
                        await peers.leader_change(CONTROLLER_GROUP_ID, None)
                continue
            await asyncio.sleep(_FOUND_RETRY_S)
        assert catalog.cluster_id == membership.cluster_id, (
            f"the controller is of cluster {shown(catalog.cluster_id)}, this node of"
            f" {shown(membership.cluster_id)}"
        )
        registration = c.RegisterMember(member=self._me)
        while True:
            reply = await self._propose(registration, timeout_ms=int(self._timeout_s() * 1000))
            if reply is None:
                reply = await self._register_through_peers(registration)
            if reply is not None:
                break
            await asyncio.sleep(_REGISTER_RETRY_S)
        self._end_if_refused(reply)
        await self._watch_for_removal(registration)

    async def keep_current(self) -> None:
        """Registers this node again whenever the catalog is wrong about it. Runs until cancelled.

        The loss of worker 0's data marks the other workers as retiring, and a registration on this
        node's behalf (old_catalog.py) can arrive after its own.
        """
        catalog, me = self._controller.catalog, self._me
        while True:
            if (row := catalog.member(me.node_id)) and _misrepresents(row, me):
                self._end_if_refused(await self._propose(c.RegisterMember(member=me)))
                await asyncio.sleep(_REGISTER_RETRY_S)
            else:
                await self._controller.shows(catalog.version + 1)

    async def _watch_for_removal(self, registration: c.RegisterMember) -> None:
        """Asks whether this node is still a member whenever it knows no controller leader for
        long."""
        host = self._host
        while True:
            known = host.peers.leader_of(CONTROLLER_GROUP_ID)
            try:
                async with asyncio.timeout(None if known else _LEADERLESS_TIMEOUT_S):
                    await host.peers.leader_change(CONTROLLER_GROUP_ID, known)
            except TimeoutError:
                self._end_if_refused(await self._register_through_peers(registration))

    def _timeout_s(self) -> float:
        return self._host.disk.allowing_for_writes(_REGISTER_TIMEOUT_S)

    def _end_if_refused(self, reply: c.CatalogReply | None) -> None:
        if not isinstance(reply, c.CatalogRefused):
            return
        if reply.reason == c.CatalogReason.MEMBER_GONE:
            self._failed(NotAMember(reply.message))
        elif reply.reason == c.CatalogReason.MACHINE_VERSION:
            self._failed(UnknownMachineVersion(reply.message))

    async def _propose(
        self, command: c.CatalogCommand, *, timeout_ms: int = 10_000
    ) -> c.CatalogReply | None:
        """Returns the reply, or None if the controller did not answer."""
        try:
            reply = await self._controller.propose(command, timeout_ms=timeout_ms)
        except ControllerUnavailable as error:
            logger.warning("%s: %s", type(command).__name__, error)
            return None
        if isinstance(reply, c.CatalogRefused):
            logger.error("%s refused: %s", type(command).__name__, reply.message)
        return reply

    async def _register_through_peers(
        self, registration: c.RegisterMember
    ) -> c.CatalogReply | None:
        """Registers through any peer, because a removed node is not told who leads the controller.
        Returns the first reply, or None if there is none."""
        for node_id in self._host.peers.nodes:
            try:
                return await self._host.calls.ask(
                    node_id, REGISTER, registration, timeout_s=self._timeout_s()
                )
            except PeerError as error:
                if error.code == "WRONG_CLUSTER" and not is_from_empty_node(error):
                    logger.warning("another node has the address of node %d: %s", node_id, error)
                logger.debug("node %d did not register this one: %s", node_id, error)
        return None


def _misrepresents(row: Member, me: c.Announcement) -> bool:
    if row.incarnation != me.incarnation:
        return False
    return row.is_retiring != me.is_retiring or row.machine_version_max < me.machine_version_max
