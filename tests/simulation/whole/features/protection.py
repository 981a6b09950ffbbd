"""Protects a queue by its own setting or by a policy, and then asks to remove its messages.

No such request may succeed, and the queue must keep every confirmed message. Once the protection is
lifted, the queue can be deleted.
"""

from quorumq import methods
from quorumq.errors import FailedPrecondition, QuorumqError
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.whole.features import consents


async def operate(world, random):
    is_focus = world.focus == "protection"
    if world.becomes_read_only or (not is_focus and world.skips("protection", random, 0.5)):
        return
    await world.upgraded.wait()
    while world.is_running:
        await _Round(world, random).play()
        await world.pause(random)


class _Round(consents.Round):
    async def play(self):
        switch = self.random.choice([self._set_own, self._set_policy])
        await self._insist(self._declare)
        await self._publish(self.random.randint(3, 8))
        await self._insist(switch, True)
        for action in self.random.sample(_ACTIONS, 3):
            await self._ask(action)
        if missing := self.confirmed - await self._insist(self._remaining):
            self._fail(f"it has lost {sorted(missing)}")
        self.world.facts["protected queue checked"] += 1
        self.world.acted_on("protection", self.name)
        await self._insist(switch, False)
        await self._insist(self.client.routing.delete_queue, self.name)
        delete = self.client.policies.delete_policy
        await self._insist(lambda: delete(self.name, allow_data_loss=True))

    async def _set_own(self, is_protected):
        return await self.client.admin.alter_topic(self.name, protected=is_protected)

    async def _set_policy(self, is_protected):
        name = f"protect-{self.name}"
        if is_protected:
            return await self.client.policies.set_policy(name, f"^{self.name}$", protected=True)
        return await self.client.policies.delete_policy(name)

    async def _ask(self, action):
        method, request, _ = action(self.name)
        if hasattr(request, "allow_data_loss"):
            request.allow_data_loss = True
        with self.world.tolerating(QuorumqError):
            try:
                await self.client.admin._call(method, request)
            except FailedPrecondition as error:
                if "is protected" not in error.message:
                    raise
                self.world.facts["refused by a protection"] += 1
            else:
                # A length limit spares delayed messages, so it may have removed nothing.
                if self.confirmed and action is not consents.limit_length:
                    self._fail(f"{action.__name__} has succeeded")

    def _fail(self, text):
        self.world.violations.append(("protection failed", f"{self.name}: {text}"))


def delete_topic(name):
    return methods.DELETE_TOPIC, admin.DeleteTopicRequest(name=name), False


def delete_subscription(name):
    request = admin.DeleteSubscriptionRequest(topic=name, name="queue")
    return methods.DELETE_SUBSCRIPTION, request, False


_ACTIONS = (
    consents.purge_queue,
    consents.purge_subscription,
    consents.seek_to_the_end,
    consents.delete_queue,
    delete_topic,
    delete_subscription,
    consents.limit_length,
)
