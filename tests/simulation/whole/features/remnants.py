"""Lets a queue expire while its dead letters wait for a target, which is declared afterwards.

The queue must go although it has letters. Its name must be usable with other settings, and the
target must get every letter.
"""

import asyncio

from quorumq.errors import NotFound
from quorumq.v1.admin_pb2 import RECORD_STATE_DEAD_LETTERING
from quorumq.v1.records_pb2 import Record
from tests.simulation.whole.features import consents

_WAITS_MAX = 240  # of half a second each


async def operate(world, random):
    is_focus = world.focus == "remnants"
    if world.becomes_read_only or (not is_focus and world.skips("remnants", random, 0.5)):
        return
    await world.upgraded.wait()
    while world.is_running:
        await _Round(world, random).play()
        await world.pause(random)


class _Round(consents.Round):
    async def play(self):
        routing = self.client.routing
        await self._insist(self._declare_source)
        await self._publish(self.random.randint(1, 6))
        await self._require(self._has_expired, "has not expired")
        await self._insist(self._declare)
        await self._insist(lambda: routing.declare_queue(self._target, prefers_shared=True))
        await self._require(self._have_arrived, "has lost dead letters")
        self.world.facts["letters of an expired queue checked"] += 1
        self.world.acted_on("remnants", self.name)
        for name in self.name, self._target:
            await self._insist(routing.delete_queue, name)

    @property
    def _target(self):
        return f"{self.name}-dead"

    async def _declare_source(self):
        return await self.client.routing.declare_queue(
            self.name,
            prefers_shared=True,
            idle_expiry_ms=2_000,
            length_max=0,
            dead_letter_exchange="",
            dead_letter_routing_key=self._target,
        )

    async def _publish(self, count):
        """Counts only the dead letters, since other messages expire with the queue."""
        bodies = [self.world.name("message").encode() for _ in range(count)]
        records = [Record(value=body, subject=self.name) for body in bodies]
        await self._attempt(self.client.routing.publish_many, "", records)
        self.confirmed = await self._insist(self._letters)

    async def _letters(self):
        try:
            browsing = self.client.admin.browse_records(
                self.name, "queue", states=[RECORD_STATE_DEAD_LETTERING]
            )
            return {one.record.value async for one in browsing}
        except NotFound:
            return set()

    async def _has_expired(self):
        try:
            await self.client.routing.get_queue(self.name)
        except NotFound:
            return True
        return False

    async def _have_arrived(self):
        browsing = self.client.admin.browse_records(self._target, "queue")
        return self.confirmed <= {one.record.value async for one in browsing}

    async def _require(self, condition, failure):
        for _ in range(_WAITS_MAX):
            if await self._insist(condition):
                return
            await asyncio.sleep(0.5)
        self.world.violations.append(("remnant failed", f"{self.name} {failure}"))
