"""The loop in which the controller leader reconciles members, replica sets and operations.

Every node runs the task, but it acts only while that node leads the controller. It is
level-triggered: on each catalog change and each tick, it proposes the commands from plan.py and
then plans again.

Its only state is how long each node has been silent, so a new leader continues where the previous
one stopped. Two nodes that both believe they lead do no harm, because a change based on outdated
state is rejected as STALE.
"""

from __future__ import annotations

import asyncio
import logging

from cluster.controller import commands as c
from cluster.controller.access import Propose
from cluster.controller.machine import CatalogMachine
from cluster.controller.plan import ClusterView, plan
from cluster.controller.plan_operations import plan_operations
from cluster.controller.tables import Changes
from cluster.errors import ControllerUnavailable
from cluster.host import Host

logger = logging.getLogger(__name__)

_TICK_S = 1.0  # between rounds when nothing changes
_PAUSE_S = 0.05  # the minimum between rounds


class Reconciler:
    """`propose` must return only once the local catalog includes the command's effect, as
    ControllerAccess.propose does."""

    def __init__(self, host: Host, machine: CatalogMachine, propose: Propose) -> None:
        self._host = host
        self._machine = machine
        self._catalog = machine.catalog
        self._propose = propose
        self._silent_since: dict[int, float] = {}
        self._idle_view: object = None  # the inputs of the last round that found nothing to do
        self._edits = 0
        self._wakeup = asyncio.Event()
        machine.on_change(self._catalog_changed)
        machine.on_leadership(self._leadership_changed)

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            if self._machine.is_leader:
                try:
                    await self._round()
                except ControllerUnavailable as error:
                    logger.warning("reconciling was interrupted: %s", error)
            await asyncio.sleep(_PAUSE_S)
            try:
                async with asyncio.timeout(_TICK_S):
                    await self._wakeup.wait()
            except TimeoutError:
                pass
            self._wakeup.clear()

    def _catalog_changed(self, changes: Changes) -> None:
        if self._edits != self._catalog.edits:
            self._edits = self._catalog.edits
            self._wakeup.set()

    def _leadership_changed(self, term: int, is_leader: bool) -> None:
        self._silent_since.clear()  # a new leader gives every node the full timeout
        self._idle_view = None
        if is_leader:
            self._wakeup.set()

    async def _round(self) -> None:
        view = self._cluster_view()
        seen = (self._catalog.edits, view.alive, view.dead, view.full)
        busy = self._catalog.unsettled_groups() or self._catalog.running_operations()
        if busy or seen != self._idle_view:
            # Operations come first, so that their totals include the moves about to be planned.
            commands = plan_operations(self._catalog, view)
            commands += plan(self._catalog, view)
            for command in commands:
                await self._command(command)
            self._idle_view = None if commands else seen
            if commands:
                self._wakeup.set()

    async def _command(self, command: c.CatalogCommand) -> None:
        reply = await self._propose(command)
        if not isinstance(reply, c.CatalogRefused):
            logger.info("reconciled: %s", command)
        elif reply.reason == c.CatalogReason.STALE:
            logger.info("%s: %s", command, reply.message)
        else:
            logger.warning("%s refused: %s", command, reply.message)

    def _cluster_view(self) -> ClusterView:
        now = asyncio.get_running_loop().time()
        # After this long, another node replaces it as a controller voter, and moves to it are
        # redirected.
        dead_after_s = self._host.options.dead_after_ms / 1000
        alive, dead = [], []
        for member in self._catalog.members():
            if self._host.node_alive(member.node_id):
                self._silent_since.pop(member.node_id, None)
                alive.append(member.node_id)
            elif now - self._silent_since.setdefault(member.node_id, now) >= dead_after_s:
                dead.append(member.node_id)
        return ClusterView(
            alive=frozenset(alive),
            dead=frozenset(dead),
            leader_of=self._host.peers.leader_node,
            full=frozenset(node_id for node_id in alive if not self._host.peers.has_room(node_id)),
        )
