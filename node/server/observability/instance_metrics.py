"""Reads the figures of shared topics for the metrics, without loading their instances."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import NamedTuple

from cluster.interfaces import CorruptRow
from node.base.rpc.call import Deadline
from node.base.work.runners import WorkPace
from node.server.observability.subscription_metrics import SubscriptionReading, read_subscriptions
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.survey import is_surveyed, surveyed_shared
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.store.shared.parked import READ_US, READING_S, ParkedReadings, busiest_instances

_TOPIC_US = 30


class ParkedFigures(NamedTuple):
    """Holds what the leader reports of a parked instance. Ages are those at `wall_time_ms`."""

    sums: dict[str, int]
    subscriptions: list[SubscriptionReading]
    wall_time_ms: int


class Instance(NamedTuple):
    """Describes a shared topic. `host` is this node's replica of its group, if it has one."""

    topic: Topic
    host: LocalReplica | None
    loaded: LocalReplica | None
    parked: ParkedFigures | None


def stored_figures(local: LocalReplica) -> dict[str, int]:
    """Returns the figures of a topic that only its leaders report."""
    machine = local.store.machine
    sums = {"backlog_records": machine.count_records(), "producers": machine.producers.count}
    with suppress(CorruptRow):  # A damaged row must not fail the whole scrape.
        sums["backlog_bytes"] = local.store.stored_bytes()
    return sums


class InstanceReader:
    """Serves all scrapes of a node, so that it reads a parked instance only once."""

    def __init__(self, router: PartitionRouter) -> None:
        self._router = router
        self._parked = ParkedReadings[ParkedFigures](router.instances)

    async def read(self) -> AsyncIterator[Instance]:
        """Yields the surveyed shared topics. Among more, it yields those that are in use here."""
        router, pace = self._router, WorkPace()
        topics = [rows.topic for rows in await surveyed_shared(router.catalog)]
        self._parked.keep({topic.group_ids[0] for topic in topics})
        within = Deadline(READING_S)
        busy = [] if is_surveyed(router.catalog) else busiest_instances(router.led())
        for topic in chain(topics, filter(None, (router.catalog.topic(one.topic) for one in busy))):
            loaded, readings = router.led_here(topic.group_ids[0], loads=False), self._parked.count
            read = partial(self._figures, topic)
            parked = None if loaded else self._parked.get(topic, read, within)
            yield Instance(topic, router.instances.host(topic.group_ids[0]), loaded, parked)
            await pace.spend(_TOPIC_US + (self._parked.count - readings) * READ_US)

    def _figures(self, topic: Topic, local: LocalReplica) -> ParkedFigures:
        subscriptions = read_subscriptions(self._router.catalog, topic, local)
        return ParkedFigures(stored_figures(local), subscriptions, local.store.machine.wall_time_ms)
