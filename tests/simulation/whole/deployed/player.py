"""Plays a deployment step by step, and surveys its queues before each change."""

import asyncio

from node.cli.backup.errors import BackupFailed
from quorumq.errors import NotFound, QuorumqError
from quorumq.v1.admin_pb2 import RECORD_STATE_LEASED, RECORD_STATE_UNSPECIFIED
from tests.deployments import model
from tests.simulation.whole.deployed import changes
from tests.simulation.whole.deployed.configuration import read_configuration, retention_ms
from tests.simulation.whole.deployed.history import History, Span, Survey
from tests.simulation.whole.deployed.outages import Outages
from tests.simulation.whole.deployed.rights import Rights
from tests.simulation.whole.deployed.traffic import Traffic
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import NEVER, now

_APPLIED_WITHIN_S = 0.1
_UNDISTURBED_S_MAX = 0.3  # A slower request may have had an attempt that is still on its way.


class Player:
    """`declared` has the arguments that each queue must show."""

    def __init__(self, site):
        self.site = site
        self.history = History()
        self.rights = Rights(site, self.history)
        self.traffic = Traffic(site, self.history, self.rights)
        self.declared = {}
        self._outages = Outages(site, self.history)

    async def set_up(self, steps):
        await self.rights.create_user()
        for step in steps:
            self._note(step)
            await self._apply(step, is_new=True)
        await self._reconfigure(now())

    def _note(self, text):
        self.site.world.context.append(f"{now():.3f} {text}")

    async def play(self, step):
        self._note(step)
        match step:
            case model.Publish():
                if step.exchange or step.key != self._outages.queue:
                    await self.traffic.publish(step)
            case model.Take() | model.Subscribe() | model.Purge() if (
                step.queue == self._outages.queue
            ):
                pass  # The outage would end while the step waits.
            case model.Take():
                await self.traffic.take(step)
            case model.Subscribe():
                await self.traffic.subscribe(step)
            case model.Settle():
                await self.traffic.settle(step.consumer, step.outcome)
            case model.Pause():
                await self.traffic.pause(step.consumer)
            case model.Disconnect():
                await self.traffic.disconnect(step.consumer, is_abrupt=step.is_abrupt)
            case model.Revoke():
                await self.rights.deny(step.right, step.resource)
                await self.traffic.collect_pushed()
                self.rights.denied[step.right].add(step.resource)
            case model.Grant():
                await self.traffic.collect_pushed()
                await self.rights.allow(step.right, step.resource)
            case model.LoseMajority():
                await self._outages.begin(step.queue)
                await self.survey()
            case model.RegainMajority():
                self._outages.end()
            case model.Restore():
                await self._restore(step)
            case model.Purge():
                await self._purge(step)
            case model.DeleteQueue():
                await self._delete(step)
            case _:
                await self._change(step)

    async def _change(self, step):
        before = self.history.configuration
        await self.traffic.collect_pushed()
        await self.survey()
        self.rights.mark_surveyed()
        began_at = now()
        is_new = isinstance(step, model.DeclareQueue) and step.queue not in before.queues
        await self._apply(step, is_new=is_new)
        if isinstance(step, model.Purge | model.DeleteQueue):
            is_late = isinstance(step, model.Purge) and now() > began_at + _UNDISTURBED_S_MAX
            self.history.clearings[step.queue].append(Span(began_at, NEVER if is_late else now()))
        await self._reconfigure(began_at)
        if isinstance(step, model.Reimport | model.DeclareQueue) and not is_new:
            text = f"{step} has turned {before} into {self.history.configuration}"
            self.site.require(before == self.history.configuration, "changed by a repeat", text)

    async def _apply(self, step, *, is_new):
        site = self.site
        try:
            await site.insist(changes.apply, site, step)
        except changes.BadRequest as refusal:
            self._note(f"refused: {refusal}")
            site.world.facts[f"deployment: {type(step).__name__} refused"] += 1
            return
        site.world.facts[f"deployment: {type(step).__name__}"] += 1
        if is_new and isinstance(step, model.DeclareQueue):
            if step.type not in changes.OWN_TYPES:
                self.declared[step.queue] = changes.kept_arguments(step)
            if step.placement:
                await site.insist(
                    site.client.admin.alter_topic, step.queue, placement=step.placement
                )

    async def _reconfigure(self, began_at):
        await self.site.catch_up()
        await asyncio.sleep(_APPLIED_WITHIN_S)
        configuration = await self.site.insist(read_configuration, self.site.client)
        # Either the old or the new routes may have decided what the user could read meanwhile.
        await self.traffic.collect_pushed(checks_rights=False)
        self.history.reconfigure(Span(began_at, now()), configuration)

    async def _purge(self, step):
        """A prefetched message that returns without having been consumed is purged then."""
        await self._change(step)
        if step.queue in self.history.configuration.queues:
            for message, state in await self.survey_queue(step.queue):
                if state == RECORD_STATE_LEASED:
                    message.purged_in.add(step.queue)

    async def _delete(self, step):
        queue = step.queue
        if queue not in self.history.configuration.queues:
            return
        before_ms = await self._retention_ms(queue)
        self.history.deleted.add(queue)
        self.declared.pop(queue, None)
        await self._change(step)
        self.history.surveys[queue].append(Survey(Span(now(), now()), []))
        for name, consumer in list(self.traffic.consumers.items()):
            if consumer.queue == queue:
                await self.traffic.disconnect(name, is_abrupt=True)
        if queue == self._outages.queue:
            self._outages.end()
        if (after_ms := await self._retention_ms(queue)) is not None:
            self.history.survivals[queue] += 1
            self.site.world.facts["deployment: topic outlives its queue"] += 1
            text = f"deleting {queue} has changed it from {before_ms} to {after_ms} ms"
            self.site.require(after_ms >= before_ms, "retention shortened", text)

    async def _retention_ms(self, topic):
        describe = self.site.client.policies.get_effective_settings
        effective = await self.site.insist(describe, topic=topic, unless=NotFound)
        return effective and retention_ms(effective.settings)

    async def _restore(self, step):
        if self._outages.queue or step.queue not in self.history.configuration.queues:
            return
        await self.survey_queue(step.queue)
        self.history.copies[step.copy] = step.queue
        self.rights.mark_copy(step.queue, step.copy)
        with self.site.world.tolerating(BackupFailed, QuorumqError):
            await changes.restore(self.site, step)
            self.site.world.facts["deployment: Restore"] += 1
        await self._reconfigure(now())

    def live_queues(self):
        return [one for one in self.history.configuration.queues if one not in self.history.copies]

    async def survey(self):
        for queue in self.live_queues():
            if queue != self._outages.queue:
                await self.survey_queue(queue)

    async def survey_queue(self, queue):
        began_at = now()
        found = await self.site.insist(self._list, queue, unless=NotFound) or []
        messages = self.history.messages
        records = [(messages[body], state) for body, state in found if body in messages]
        for message, _ in records:
            message.seen_in.add(queue)
        is_complete = not self.traffic.may_have_open_transaction  # That hides later records.
        self.history.surveys[queue].append(Survey(Span(began_at, now()), records, is_complete))
        if records:
            self._note(f"  {queue} holds {[(one.body, state) for one, state in records]}")
        return records

    async def _list(self, queue):
        if self.history.configuration.queues[queue].is_stream:
            values = await self.site.values(queue)
            return [(value.decode(), RECORD_STATE_UNSPECIFIED) for value in values]
        found = self.site.client.admin.browse_records(queue, SUBSCRIPTION)
        return [(one.record.value.decode(), one.state) async for one in found]
