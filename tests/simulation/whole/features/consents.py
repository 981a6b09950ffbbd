"""Previews a removal, lets more messages arrive or replaces the queue, and then confirms it.

No confirmed action may remove more messages than its preview has announced. Each round has a queue
of its own, from which nothing else removes a message.
"""

import asyncio
from contextlib import suppress

from cluster.tasks import TaskGroup
from quorumq import methods
from quorumq.errors import FailedPrecondition, NotFound, QuorumqError
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import policies_pb2 as policies
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1.records_pb2 import Record
from tests.simulation.whole.ledger import now

_PATIENCE_S = 60.0
_SUBSCRIPTION = "queue"


async def operate(world, random):
    is_focus = world.focus == "consents"
    if world.becomes_read_only or (not is_focus and world.skips("consents", random, 0.5)):
        return
    await world.upgraded.wait()
    while world.is_running:
        await Round(world, random).play()
        await world.pause(random)


class Round:
    def __init__(self, world, random):
        self.world = world
        self.random = random
        self.client = world.client
        self.name = world.name("consent").replace("#", "-")
        self.confirmed = set()  # the bodies of the messages
        self.unanswered = 0  # These may arrive at any time.
        self.is_replaced = False

    async def play(self):
        await self._insist(self._declare)
        await self._publish(self.random.randint(0, 6))
        if self.random.random() < 0.4:
            await self._attempt(self._hold)
        action = self.random.choice(_ACTIONS)
        method, request, stops_at_offsets = action(self.name)
        impact = await self._attempt(self._preview, request)
        if impact is not None:
            await self._confirm(method, request, impact, stops_at_offsets)
            await self._judge(action.__name__, impact, stops_at_offsets)
        await self._insist(self.client.routing.delete_queue, self.name)
        if method is methods.SET_POLICY:
            delete = self.client.policies.delete_policy
            await self._insist(lambda: delete(self.name, allow_data_loss=True))

    async def _declare(self):
        return await self.client.routing.declare_queue(self.name, prefers_shared=True)

    async def _hold(self):
        await self.client.pull(self.name, _SUBSCRIPTION, 2, lease_ms=1_000)

    async def _publish(self, count):
        for _ in range(count):
            body = self.world.name("message").encode()
            delay_ms = self.random.choice([0, 0, 0, 600_000])
            record = Record(value=body, subject=self.name, delay_ms=delay_ms or None)
            results = await self._attempt(self.client.routing.publish_many, "", [record])
            if results and results[0].queues and not results[0].HasField("error"):
                self.confirmed.add(body)
            else:
                self.unanswered += 1

    async def _preview(self, request):
        call = self.client.policies._call
        if isinstance(request, policies.SetPolicyRequest):
            trial = policies.SetPolicyRequest(policy=request.policy, validate_only=True)
            return (await call(methods.SET_POLICY, trial)).impact
        preview = policies.PreviewRemovalRequest(**{_FIELDS[type(request)]: request})
        return (await call(methods.PREVIEW_REMOVAL, preview)).impact

    async def _confirm(self, method, request, impact, stops_at_offsets):
        """Only an action that stops at the counted offsets is exact under concurrent traffic."""
        if self.random.random() < 0.2 and not self.world.has_faults:
            await self.client.routing.delete_queue(self.name)
            await self._declare()
            self.confirmed.clear()
            self.is_replaced = True
        await self._publish(self.random.choice([0, 0, 8]))
        request.consent = impact.consent
        async with TaskGroup("consent") as tasks:
            publishing = tasks.start(self._publish(4 * stops_at_offsets), name="publisher")
            with self.world.tolerating(QuorumqError):
                try:
                    await self.client.admin._call(method, request)
                    self.world.facts["consent accepted"] += 1
                except FailedPrecondition as error:
                    self.world.facts["consent refused"] += 1
                    if stops_at_offsets and not self.is_replaced:
                        self.world.tolerate(error)
            await publishing
        self.world.acted_on("consents", self.name)

    async def _judge(self, action, impact, stops_at_offsets):
        if impact.incomplete_resources:
            return  # It has announced that it may remove anything.
        await asyncio.sleep(0.5)  # A limit takes effect after the call has returned.
        removed = self.confirmed - await self._insist(self._remaining)
        announced = 0 if self.is_replaced else impact.deleted_messages + impact.held_messages
        if len(removed) > announced + (0 if stops_at_offsets else self.unanswered):
            text = f"{action} of {self.name}: {announced} announced, {sorted(removed)} removed"
            self.world.violations.append(("removed more than announced", text))
        self.world.facts["removal compared with its preview"] += 1

    async def _remaining(self):
        with suppress(NotFound):
            browsing = self.client.admin.browse_records(self.name, _SUBSCRIPTION)
            return {one.record.value async for one in browsing}
        return set()

    async def _attempt(self, step, *arguments):
        with self.world.tolerating(QuorumqError):
            return await step(*arguments)
        return None

    async def _insist(self, step, *arguments):
        deadline = now() + _PATIENCE_S
        while (result := await self._attempt(step, *arguments)) is None:
            assert now() < deadline, f"{self.name}: {step} keeps failing"
            await asyncio.sleep(0.1)
        return result


# Each action returns its method, its request, and whether it stops at the counted offsets.


def purge_queue(name):
    return methods.PURGE_QUEUE, queues.PurgeQueueRequest(name=name), True


def purge_subscription(name):
    return methods.PURGE, admin.PurgeRequest(topic=name, subscription=_SUBSCRIPTION), True


def seek_to_the_end(name):
    request = admin.SeekRequest(topic=name, subscription=_SUBSCRIPTION, start={"latest": {}})
    return methods.SEEK, request, True


def delete_queue(name):
    return methods.DELETE_QUEUE, queues.DeleteQueueRequest(name=name), False


def limit_length(name):
    policy = {"name": name, "pattern": f"^{name}$", "priority": 100, "settings": {"length_max": 2}}
    return methods.SET_POLICY, policies.SetPolicyRequest(policy=policy), False


_ACTIONS = purge_queue, purge_subscription, seek_to_the_end, delete_queue, limit_length
_FIELDS = {
    queues.PurgeQueueRequest: "purge_queue",
    admin.PurgeRequest: "purge",
    admin.SeekRequest: "seek",
    queues.DeleteQueueRequest: "delete_queue",
}
