"""Drives the mirrors whose source is `kafka://HOST:PORT`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import ExitStack, closing

from cluster.tasks import TaskGroup
from node.api.broker import BrokerApi
from node.api.mirrors.group_sink import GroupSink
from node.api.mirrors.log_sink import LogSink
from node.api.mirrors.sources import MirrorRun, SourceError
from node.base.rpc.errors import bad_request
from node.protocols.kafka.log_offsets import EARLIEST, LATEST
from node.protocols.sources.kafka.connection import Brokers
from node.protocols.sources.kafka.copier import KafkaCopier
from node.protocols.sources.kafka.drain import Drain
from node.protocols.sources.kafka.group_survey import GroupSurvey, SurveyedGroups
from node.protocols.sources.kafka.offsets import list_offsets
from node.protocols.sources.kafka.topics import SourceTopics
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorPlanItem

_OPTIONS = ("quiet_ms", "sasl_mechanism")
_QUIET_MS = 5_000


class KafkaSource:
    """Implements SourceDriver. It only reads at the source, and joins no group there."""

    def __init__(self, api: BrokerApi) -> None:
        del api  # Clients cannot write read-only topics, so the run's sink does.

    async def check(self, run: MirrorRun) -> str:
        config = run.config
        for name in ("namespaces", "include_security", "drain"):
            if getattr(config, name):
                raise bad_request(f"config.{name}", "does not apply to a Kafka source")
        if unknown := sorted(config.options.keys() - set(_OPTIONS)):
            text = f"has no {unknown[0][:100]} for a Kafka source, only {' and '.join(_OPTIONS)}"
            raise bad_request("config.options", text)
        _quiet_s(config)
        with closing(Brokers(run)) as brokers:
            await SourceTopics(run, brokers).read()
        return ""

    async def plan(self, run: MirrorRun) -> AsyncGenerator[MirrorPlanItem, None]:
        with closing(Brokers(run)) as brokers:
            topics = SourceTopics(run, brokers)
            await topics.read()
            await topics.describe()
            items = [item async for item in _topic_items(run, brokers, topics)]
            survey = GroupSurvey(run, brokers, GroupSink(run, LogSink(run)), topics.prefix)
            items += _group_items(await survey.read(topics.by_name))
        for item in sorted(items, key=lambda one: not one.obstacle):  # A long plan is cut off.
            yield item

    async def copy(self, run: MirrorRun) -> None:
        run.whole.is_copying = True  # Nothing is known to be complete before the source answers.
        with closing(Brokers(run)) as brokers, ExitStack() as stack:
            async with TaskGroup("kafka source") as tasks:
                copier = KafkaCopier(run, brokers, tasks, stack)
                if run.is_draining:
                    await Drain(run, brokers, copier).finish(_quiet_s(run.config))
                    tasks.cancel()
                else:
                    await copier.copy_topics()
                    tasks.start(copier.follow_groups(), name="groups")
                    await copier.follow_topics()

    async def forget(self, run: MirrorRun) -> None:
        """Does nothing, because a mirror leaves nothing at a Kafka source."""


async def _topic_items(
    run: MirrorRun, brokers: Brokers, topics: SourceTopics
) -> AsyncIterator[MirrorPlanItem]:
    places = [
        (topic, index)
        for topic in topics.by_name.values()
        for index, (node_id, _) in enumerate(topic.leaders)
        if not topic.obstacle and node_id in brokers.addresses
    ]
    firsts = await list_offsets(brokers, places, EARLIEST)
    ends = await list_offsets(brokers, places, LATEST)
    sink = LogSink(run)
    for name, topic in sorted(topics.by_name.items()):
        item = MirrorPlanItem(kind="topic", name=name, obstacle=topic.obstacle)
        if not topic.obstacle:
            own = [(topic, index) for index in range(len(topic.leaders))]
            count = sum(ends[place] - firsts[place] for place in own if place in ends)
            item.detail = f"{len(own)} partitions, up to {count} records, as {topic.local_name}"
            if sink.is_taken(topic.local_name):
                item.obstacle = "this cluster has another topic of that name"
        yield item
        for omission in topic.omissions:
            yield MirrorPlanItem(kind="config", name=name, obstacle=omission)


def _group_items(found: SurveyedGroups) -> Iterator[MirrorPlanItem]:
    if found.problem:
        raise SourceError(found.problem)
    for group in sorted(found.groups, key=lambda one: one.name):
        item = MirrorPlanItem(kind="group", name=group.name, obstacle=group.problem)
        if count := sum(map(len, group.offsets.values())):
            what = "a share group with start offsets" if group.is_share_group else "offsets"
            members = ", with active members" if group.has_members else ""
            item.detail = f"{what} in {count} partitions{members}"
        if item.detail or item.obstacle:
            yield item
    for configs in found.configs.values():
        detail = ", ".join(f"{name}={value}" for name, value in sorted(configs.values.items()))
        yield MirrorPlanItem(kind="group config", name=configs.name, detail=detail)
    for name, omissions in sorted(found.omissions.items()):
        yield from (MirrorPlanItem(kind="group", name=name, obstacle=one) for one in omissions)


def _quiet_s(config: MirrorConfig) -> float:
    text = config.options.get("quiet_ms", str(_QUIET_MS))
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise bad_request("config.options", "quiet_ms must be a number of milliseconds")
    return int(text) / 1000
