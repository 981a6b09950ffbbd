"""Promotes the topics of a mirror that has stopped copying, which makes them writable.

There are three steps. *Halting* makes sure that no further copied command arrives. *Judging*
commits the open transactions whose commit decision has reached all their partitions. *Releasing*
aborts the others and gives each partition its local ids. Each step ends in all partitions before
the next begins, and a later leader of the controller may repeat it.

In a *failback*, the topics return to a cluster that once handed them over. That cluster still has
the *outgoing* mirror of the hand-over, which keeps them read-only.

A `host` is the replica of a Raft group, which is one dedicated partition or many shared topics.
"""

from __future__ import annotations

import re
from dataclasses import replace

from cluster import features
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each, for_each
from node.base.work.pace import paced
from node.base.work.steps import slices
from node.messaging.mirrors.context import OWN_STAMP, MirrorContext, MirrorWriter
from node.messaging.mirrors.places import CopiedPlaces
from node.partition.commands import EndTransaction, Promote
from node.store.metadata.mirrors.commands import ReleaseTopics
from node.store.metadata.mirrors.model import MirrorPhase, StoredMirror
from node.store.metadata.mirrors.selection import selection_of
from node.store.metadata.partition_router import LeaderNotReady
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore
from node.v1 import mirror_feed_pb2 as pb
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorPromotion

_TOPICS_PER_STEP = 256
_SHARED_TOPICS_PER_STEP = 32
_AT_ONCE = 64
_ID = re.compile(r"\b[ts][0-9a-f]+-[0-9a-f]{12}\b")  # the id of a topic or a subscription


class Promoter:
    """`halt` and `release` run on the controller's leader, and raise RequestRefused."""

    def __init__(self, context: MirrorContext, places: CopiedPlaces) -> None:
        self._context = context
        self._catalog = context.catalog
        self._places = places
        self._halt = context.router.offer("mirror.halt", self._halt_here, changes=True)
        self._judge = context.router.offer("mirror.judge", self._judge_here, changes=True)
        self._promote = context.router.offer("mirror.promote", self._promote_here, changes=True)

    async def halt(self, row: StoredMirror) -> None:
        """Halts all partitions and judges their transactions."""
        step = pb.PromotionStep(mirror=row.number, catalog_version=self._catalog.version)
        undecided = []

        async def halt(group_id: int) -> None:
            if (await self._context.ask(group_id, self._halt, step)).has_decisions:
                undecided.append(group_id)

        await for_each(self._context.followed_groups(row.number), halt, _AT_ONCE)
        await ask_each(undecided, lambda group_id: self._context.ask(group_id, self._judge, step))
        await self._context.change(row, phase=MirrorPhase.RELEASING)

    async def release(self, row: StoredMirror) -> None:
        """Promotes all partitions, and ends the mirror."""
        catalog = self._catalog
        context = self._context
        await context.spread()  # By an older catalog, a node would not route to the topics.
        await self._end_hand_overs(row)
        for topics in slices(catalog.dedicated_copies(row.number), _TOPICS_PER_STEP):
            group_ids = [group_id for topic in topics for group_id in topic.group_ids]
            await self._release_topics(row, group_ids, [topic.number for topic in topics])

        async def release_shared(slot: int) -> None:
            while numbers := catalog.shared_copies(row.number, slot, _SHARED_TOPICS_PER_STEP):
                await self._release_topics(row, [context.shared_group_ids[slot]], numbers)

        await ask_each(range(len(context.shared_group_ids)), release_shared)
        await context.resume_expiry(row)
        report = MirrorPromotion.FromString(row.promotion)
        report.ended_at_ms = context.now_ms()
        await context.change(row, phase=MirrorPhase.PROMOTED, promotion=report.SerializeToString())

    async def _end_hand_overs(self, row: StoredMirror) -> None:
        """In a failback, lifts the read-only state of the topics that return to this cluster."""
        context = self._context
        for outgoing in list(self._catalog.mirrors.values()):
            if row.config in outgoing.taken_back or not await self._takes_back(row, outgoing):
                continue
            if selection_of(row.config).covers(selection_of(outgoing.config)):
                await context.change(outgoing, phase=MirrorPhase.DELETING)
            else:  # The other cluster keeps the rest.
                await context.change(outgoing, taken_back=(*outgoing.taken_back, row.config))

    async def _takes_back(self, row: StoredMirror, outgoing: StoredMirror) -> bool:
        """Returns whether a mirror brings back what was handed over to its source."""
        is_peer = outgoing.peer_cluster_id == row.peer_cluster_id
        if not is_peer or outgoing.phase is not MirrorPhase.HANDED_OVER:
            return False
        theirs, own = map(MirrorConfig.FromString, (outgoing.config, row.config))
        if (theirs.namespaces, theirs.pattern) == (own.namespaces, own.pattern):
            return True
        handed = selection_of(outgoing.config)
        async for number in paced(self._context.copies(row.number)):
            topic = self._catalog.topic(number)
            # The copy is tested as the ordinary topic that it is about to become.
            if topic is not None and handed.has_topic(replace(topic, mirror=0)):
                return True
        return False

    async def _release_topics(
        self, row: StoredMirror, group_ids: list[int], numbers: list[int]
    ) -> None:
        step = pb.PromotionStep(mirror=row.number, catalog_version=self._catalog.version)
        step.topics.extend(numbers)
        await for_each(group_ids, lambda one: self._context.ask(one, self._promote, step), _AT_ONCE)
        await self._context.submit(ReleaseTopics(mirror=row.number, numbers=tuple(numbers)))

    # --- on the leaders of the groups ------------------------------------------------------------

    async def _halt_here(
        self, host: LocalReplica, step: pb.PromotionStep
    ) -> pb.PromotionStepResult:
        """Makes the group refuse the commands that were proposed before the halt."""
        await self._context.require_catalog(host, step.catalog_version)
        return pb.PromotionStepResult(has_decisions=bool(await self._topics_to_judge(host, step)))

    async def _judge_here(
        self, host: LocalReplica, step: pb.PromotionStep
    ) -> pb.PromotionStepResult:
        """Commits the transactions whose work all participants have. Since a participant that has
        committed still has it, all reach the same verdict."""
        row = await self._mirror_in_phase(step, MirrorPhase.HALTING)
        writer = MirrorWriter(self._context, row, host)
        for number in await self._topics_to_judge(host, step):
            machine = self._replica_of_topic(host, number).store.machine
            for key, places in list(machine.mirror.decisions.items()):
                if (unfinished := machine.transactions.open.get(key)) is None:
                    continue
                ref = unfinished.ref
                has_work = [await self._places.has_transaction(row, place, ref) for place in places]
                if all(has_work):
                    ending = EndTransaction(OWN_STAMP, ref, commit=True)
                    await writer.command(self._replica_of_topic(host, number), ending)
        await writer.flush()
        return pb.PromotionStepResult()

    async def _promote_here(
        self, host: LocalReplica, step: pb.PromotionStep
    ) -> pb.PromotionStepResult:
        row = await self._mirror_in_phase(step, MirrorPhase.RELEASING)
        writer = MirrorWriter(self._context, row, host)
        numbers = step.topics if isinstance(host.store, SharedStore) else [host.topic]
        for topic in filter(None, map(self._catalog.topic, numbers)):
            if topic.mirror == row.number:
                local = self._replica_of_topic(host, topic.number)
                await writer.command(local, self._promote_command(row, local, topic.source_id))
        await writer.flush()
        return pb.PromotionStepResult()

    async def _mirror_in_phase(self, step: pb.PromotionStep, phase: MirrorPhase) -> StoredMirror:
        if self._catalog.version < step.catalog_version:
            await self._context.access.current(Deadline(HOLD_S))
        if (row := self._catalog.mirrors.get(step.mirror)) is None or row.phase is not phase:
            raise RequestRefused("OPERATION_CONFLICT", "the promotion is at another step")
        return row

    async def _topics_to_judge(self, host: LocalReplica, step: pb.PromotionStep) -> list[int]:
        """Returns the group's topics that have an open transaction with a commit decision."""
        awake = list(host.store.awake) if isinstance(host.store, SharedStore) else [host.topic]
        numbers = []
        async for number in paced(awake):
            topic = self._catalog.topic(number)
            if topic is not None and topic.mirror == step.mirror and not topic.kept_until_ms:
                machine = self._replica_of_topic(host, number).store.machine
                if machine.mirror.decisions.keys() & machine.transactions.open.keys():
                    numbers.append(number)
        return numbers

    def _replica_of_topic(self, host: LocalReplica, number: int) -> LocalReplica:
        if not isinstance(host.store, SharedStore):
            return host
        instances = self._context.router.instances
        if (local := instances.get(host.store.id_of(number), is_brief=True)) is None:
            raise LeaderNotReady("the instance cannot be loaded yet")
        return local

    def _promote_command(self, row: StoredMirror, local: LocalReplica, source_id: str) -> Promote:
        """Returns the Promote that maps the source's ids in a partition to the local ones."""
        catalog = self._catalog
        machine = local.store.machine
        ids = {one.source_id: one.subscription_id for one in catalog.subscriptions_of(local.topic)}
        # Origins identify the dead letters that a partition has stored. Before features.ARRIVALS,
        # a sender that lags at a forced promotion reuses their numbers for other dead letters.
        report = MirrorPromotion.FromString(row.promotion)
        keeps_origins = not report.is_forced or report.machine_version >= features.ARRIVALS
        if keeps_origins:
            ids.update(self._translated_references(row, local))
        producers = machine.producers.items() if catalog.producer_count else ()
        named = {old: catalog.copied_producer_id(row.number, old) for old, _ in producers}
        producer_ids = {old: new for old, new in named.items() if new}
        return Promote(
            OWN_STAMP,
            catalog.counters.machine_version,
            old_ids=tuple(ids),
            new_ids=tuple(ids.values()),
            old_producer_ids=tuple(producer_ids),
            new_producer_ids=tuple(producer_ids.values()),
            first_producer_id=row.first_producer_id,
            end_producer_id=row.end_producer_id,
            keeps_origins=keeps_origins,
            source_topic_id=source_id,
            is_forced=report.is_forced,
        )

    def _translated_references(self, row: StoredMirror, local: LocalReplica) -> dict[str, str]:
        """Finds the source's ids in a partition's origins and in its running redrive. Returns each
        text that contains any, with its equivalent in local ids."""
        machine = local.store.machine
        texts = [text for key, _ in machine.origins.items() for text in (key[0], key[2])]
        if (departing := machine.redrives.departing) is not None:
            texts += departing.topic_id, departing.subscription_id, departing.kept_by
        translated = {}
        for text in texts:
            local_text = _ID.sub(lambda match: self._local_id(row, match[0]), text)
            if local_text != text:
                translated[text] = local_text
        return translated

    def _local_id(self, row: StoredMirror, source_id: str) -> str:
        if topic := self._catalog.copied_topic(row.number, source_id):
            return topic.topic_id
        subscription = self._catalog.copied_subscription(row.number, source_id)
        return subscription.subscription_id if subscription else source_id
