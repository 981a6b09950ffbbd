"""Sets broad policies, and purges, redrives, renames and deletes what clients are using."""

import asyncio
from contextlib import ExitStack

from quorumq.errors import FailedPrecondition, NotFound, QuorumqError
from tests.simulation.whole.ledger import NEVER, now
from tests.simulation.whole.operations import senders, shop

_DAY_MS = 86_400_000
_APPLIED_WITHIN_S = 1.0
_CAUSES = {"message_ttl_ms": "ttl", "length_max": "length_limit", "retention_ms": "retention"}


class BroadPolicy:
    """Gives one policy after another to all of the shop's queues, topics and sessions."""

    def __init__(self, application):
        self._shop = application
        self._site = application.site
        self._effects = ExitStack()

    async def replace(self, random):
        await self.delete()
        kinds = [self._limit, self._limit, self._refuse, self._expire, self._draw_unreached]
        settings = random.choice(kinds)(random)
        await self._site.insist(
            self._site.client.policies.set_policy,
            "broad",
            shop.NAMES,
            priority=1,
            allow_data_loss=True,
            **settings,
        )
        self._site.world.facts[f"operator: policy with {', '.join(settings)}"] += 1

    async def delete(self):
        site = self._site
        delete = site.client.policies.delete_policy
        await site.insist(delete, "broad", allow_data_loss=True)
        await site.catch_up()
        await asyncio.sleep(_APPLIED_WITHIN_S)
        self._effects.close()

    def _discard(self, affected, *causes):
        self._effects.enter_context(self._shop.discarding(affected, *causes))

    def _limit(self, random):
        name, value = random.choice([("message_ttl_ms", 300), ("length_max", 2)])
        if random.random() < 0.25:
            self._discard(self._shop.subscribers, _CAUSES[name])
            return {name: value}
        self._shop.dead_letter_causes.add(_CAUSES[name])
        return {name: value, "dead_letter_exchange": "", "dead_letter_routing_key": shop.FAILED}

    def _refuse(self, _random):
        """An MQTT session drops its oldest messages instead."""
        self._shop.may_refuse |= {shop.ORDERS, shop.JOBS, shop.PARCELS}
        self._discard(self._shop.devices, "length_limit")
        return {"length_max": 2, "overflow": "reject-publish"}

    def _expire(self, random):
        if random.random() < 0.25:
            of_topics = [
                s for s in self._shop.subscribers if s.source in (shop.ORDERS, shop.PARCELS)
            ]
            self._discard(of_topics, "retention")
            return {"retention_ms": 1_000}
        self._shop.may_refuse.add(shop.JOBS)
        self._discard(self._shop.subscribers, "deletion")
        return {"idle_expiry_ms": 2_000}

    def _draw_unreached(self, random):
        return {random.choice([*_CAUSES, "idle_expiry_ms"]): 100 * _DAY_MS}


class QueueChanges:
    def __init__(self, application, random):
        self._shop = application
        self._site = application.site
        self._client = application.site.client
        self._random = random
        harmless = [self.redrive, self._rename, self._interrupt, self._alter, self._reroute]
        removing = [self._purge, self._seek, self._cancel, self._trim, self._delete]
        # A removal excuses all earlier messages of its queue, so each run has few kinds of them.
        self._changes = harmless + random.sample(removing, random.choice([0, 1, 3]))

    async def change(self, random):
        await asyncio.sleep(random.uniform(0.0, 2.0))
        change = random.choice(self._changes)
        await self._site.insist(change, unless=NotFound)  # The queue may have expired.
        self._site.world.facts[f"operator: {change.__name__.strip('_')}"] += 1

    async def redrive(self):
        admin = self._client.admin
        for name in shop.DEAD_LETTER_QUEUES:
            for earlier in await admin.list_operations(running_only=True):
                if earlier.topic == f"default/{name}":
                    await self._finish(earlier)
            is_cancelled = self._random.random() < 0.2
            operation = await admin.redrive(name, records_per_s_max=2 * is_cancelled)
            if is_cancelled:
                cancel = admin.cancel_operation
                await self._site.insist(cancel, operation.operation_id, unless=FailedPrecondition)
            await self._finish(operation)

    async def _finish(self, operation):
        async for _ in self._client.admin.watch_operation(operation.operation_id):
            pass

    async def _rename(self):
        site, packers = self._site, self._shop.packers
        new_key = site.world.name(shop.PARCELS).replace("#", "-")

        async def rename():
            if not await site.redis("EXISTS", new_key):
                await site.redis("RENAME", packers.key, new_key)

        async with packers.key_lock:
            await site.insist(rename)
            packers.key = new_key

    async def _interrupt(self):
        admin, queue = self._client.admin, await self._shop.clerk.queue()
        end = self._random.choice([admin.release_leases, admin.kick_session])
        for session in await admin.list_sessions(*queue):
            await end(*queue, session_id=session.session_id)

    async def _alter(self):
        client, queue = self._client, await self._shop.worker.queue()
        await client.admin.alter_subscription(*queue, lease_ms=self._random.randint(2_000, 9_000))
        await client.admin.alter_topic(shop.ORDERS, placement="dedicated")
        await client.security.set_quota(principal=shop.CLERK, consume_bytes_per_s=1 << 20)

    async def _reroute(self):
        """Adds and removes further routes for the shop's messages, which must change nothing."""
        routing, mqtt = self._client.routing, self._client.mqtt
        detour = {"exchange": "shop.detour", "routing_key": shop.JOBS}
        await routing.declare_exchange("shop.detour", "direct")
        await routing.bind(senders.EXCHANGE, **detour)
        await routing.bind("shop.detour", queue=shop.JOBS, routing_key=shop.JOBS)
        await mqtt.set_mapping("shop/#", exchange="shop.detour", direction="in")
        await asyncio.sleep(0.5)
        await mqtt.delete_mapping("shop/#", exchange="shop.detour")
        await routing.unbind(senders.EXCHANGE, **detour)
        await routing.delete_exchange("shop.detour")

    async def _purge(self):
        subscriber = self._random.choice(self._shop.subscribers)
        with self._shop.discarding([subscriber], "purge"):
            await self._client.admin.purge(*await subscriber.queue())

    async def _seek(self):
        subscriber = self._random.choice(self._shop.subscribers)
        with self._shop.discarding([subscriber], "seek"):
            await self._client.admin.seek(*await subscriber.queue(), "latest")

    async def _cancel(self):
        admin, subscriber = self._client.admin, self._random.choice(self._shop.subscribers)
        queue = await subscriber.queue()
        if found := [one async for one in admin.browse_records(*queue)]:
            chosen = self._random.choice(found)
            subscriber.causes.add("cancellation")
            subscriber.cancelled.add(chosen.record.value)
            await admin.cancel_records(*queue, [(chosen.partition, chosen.offset)])

    async def _trim(self):
        topic = self._random.choice(self._shop.subscribers).topic
        affected = [one for one in self._shop.subscribers if one.topic == topic]
        with self._shop.discarding(affected, "purge"):
            await self._client.admin.delete_records(topic)

    async def _delete(self):
        application, client = self._shop, self._client
        subscriber = self._random.choice(
            [application.worker, application.clerk, application.devices[0]]
        )
        with application.discarding([subscriber], "deletion"):
            if subscriber is application.worker:
                await client.admin.delete_subscription(*await subscriber.queue())
            elif subscriber is application.clerk:
                application.may_refuse.add(shop.JOBS)
                await client.routing.delete_queue(shop.JOBS, force=True)
            else:
                await client.mqtt.delete_session(subscriber.client_id)


def _has_open_transaction(world, queue):
    """A producer that a full queue has refused may leave its transaction to the timeout."""
    return any(
        queue in message.route.queues
        for one in world.ledger.transactions
        if min(one.committed_at, one.aborted_at) == NEVER
        for message in one.outputs
    )


async def purge_a_queue_of_the_layout(site, random):
    world = site.world
    if not world.layout.queues or random.random() < 0.4:
        return
    await world.some_time(random)
    queue = random.choice(world.layout.queues)
    world.ledger.purged_at[queue] = NEVER
    with world.tolerating(QuorumqError):
        try:
            purged = await site.client.routing.purge_queue(queue.name, force=True)
            world.facts["operator: purged records"] += purged
            world.acted_on("operator", queue.name)
        except FailedPrecondition as error:
            if not ("open transaction" in str(error) and _has_open_transaction(world, queue)):
                raise
        if not world.has_faults:  # Otherwise, an attempt without an answer may still take effect.
            world.ledger.purged_at[queue] = now()
