"""Moves the records that a queue has given up to its dead-letter topic or through its exchange.

A letter leaves its queue in one log and arrives in another, and the leader can fail in between. The
source's log therefore gives each dead letter a number before anything else happens. A destination
remembers the numbers of each source, so any leader can continue and a repeat is not stored:

    source                                       destination
    The log gives a rejected record number 7.
    The leader sends letter 7, and crashes.      stores it, and remembers 7
    The next leader sends letter 7.              recognizes the repeat
    The log removes letter 7.

This module decides when letters are tried. A *pass* (letter_pass.py) begins with the oldest letter,
and sends each batch through sending.py. If it leaves letters waiting, the next pass begins after a
growing delay, and the present one takes up new letters until then.

If all letters have been routed and stored, the pass also takes up new ones while the log has yet to
record that. A steady flow of letters then needs no entries of its own to settle them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.delivery.dead_letters.exchange_router import DeadLetterRouter
from node.delivery.dead_letters.letter_pass import LetterPass
from node.delivery.dead_letters.letters import retry_after_s
from node.delivery.dead_letters.sending import LetterSender
from node.delivery.dead_letters.series_transits import REROUTED_PER_S, SeriesTransits
from node.delivery.dead_letters.storing import LetterStore
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.fetching import Fetcher

_RESUME_EVERY_S = 60.0  # at most, while the routes are unchanged and other letters wait


@dataclass(eq=False)
class DeadLetterMover:
    """Runs a task for each queue that this node leads and that has dead letters.

    `names_of` returns the namespace and the name of the queue that has a subscription id. `admit`
    takes the names of a subscription, its topic and its dead-letter topic. The letters wait while
    it raises RequestRefused.
    """

    router: PartitionRouter
    store: LetterStore
    exchanges: DeadLetterRouter
    names_of: Callable[[str], tuple[str, str] | None]
    tasks: TaskGroup
    counters: NodeCounters
    admit: Callable[[str, str, str], None]

    def __post_init__(self) -> None:
        self._moving = KeyedTasks(self.tasks, "dead letters")

    def move(self, leader: QueueLeader) -> None:
        """Starts moving the queue's dead letters, until none are left or its leader ends."""
        leader.dead_letters.note_arrival()
        self._moving.start(leader, lambda: _QueueMover(self, leader).run())


class _QueueMover:
    """Runs one pass after another over the dead letters of one queue in one partition."""

    def __init__(self, node: DeadLetterMover, leader: QueueLeader) -> None:
        self._leader = leader
        self._letters = leader.queue.dead_letters
        self._transits = SeriesTransits(leader, node.router.catalog, node.names_of)
        sender = LetterSender(
            leader=leader,
            router=node.router,
            store=node.store,
            exchanges=node.exchanges,
            counters=node.counters,
            names_of=node.names_of,
            admit=node.admit,
            digest=self._transits.digest,
        )
        self._new_pass = partial(
            LetterPass,
            leader,
            self._transits,
            sender,
            router=node.router,
            fetcher=Fetcher(),
            counters=node.counters,
        )
        self._resuming = Deadline(0)  # when the kept letters get their next attempt

    async def run(self) -> None:
        progress = self._leader.dead_letters
        failures = 0
        while self._letters and not self._leader.has_ended:
            oldest = self._letters.first_number
            has_new_route = self._transits.prepare_pass()
            if has_new_route:
                self._resuming = Deadline(0)
            letter_pass = self._new_pass()
            await letter_pass.move_present()
            await self._move_while_recording(letter_pass)
            if letter_pass.wait_reason and not self._resuming.left_s():
                await self._resume_kept(letter_pass)
            progress.note_wait(letter_pass.wait_reason, is_outage=letter_pass.has_outage)
            if self._letters.first_number > oldest:
                failures = 0
            if letter_pass.wait_reason:
                failures += 1
                await self._move_arrivals(letter_pass, Deadline(retry_after_s(failures)))
        progress.note_wait("")

    async def _resume_kept(self, letter_pass: LetterPass) -> None:
        """Gives each kept letter another attempt, since its route need not be that of the letters
        that wait. Once none waits, the queue's leader resumes them by itself."""
        progress = self._leader.dead_letters
        if not (letter_pass.can_move_more and progress.can_resume):
            return
        kept = self._leader.queue.kept_letters
        pause_s = max(_RESUME_EVERY_S, kept.records / REROUTED_PER_S)
        for letters in kept.resumptions(list(kept), self._leader.queue.context.segments):
            if letter_pass.has_ended or not letter_pass.has_room:
                break
            await progress.record_resumed(letters)
            await letter_pass.move_present()
        self._resuming = Deadline(pause_s)

    async def _move_arrivals(self, letter_pass: LetterPass, retry: Deadline) -> None:
        """Continues the pass with new letters, until the next pass is due at `retry`."""
        progress = self._leader.dead_letters
        while not letter_pass.has_ended and await progress.await_letter(
            letter_pass.next_number, retry
        ):
            await letter_pass.move_present()
        await asyncio.sleep(retry.left_s())

    async def _move_while_recording(self, letter_pass: LetterPass) -> None:
        """Continues the pass with new letters, until the log has settled the stored ones."""
        progress = self._leader.dead_letters
        while not letter_pass.has_ended and await progress.arrives_while_recording(
            letter_pass.next_number
        ):
            await letter_pass.move_present()
        await progress.record_stored()
