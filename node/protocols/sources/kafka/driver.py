"""Drives the mirrors whose source is `kafka://HOST:PORT`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from contextlib import ExitStack, closing

from cluster.tasks import TaskGroup
from node.api.broker import BrokerApi
from node.api.mirrors.group_sink import GroupSink
from node.api.mirrors.log_sink import LogSink
from node.api.mirrors.sources import MirrorRun, SourceError, problem_of
from node.base.rpc.errors import RequestRefused, bad_request
from node.protocols.kafka.log_offsets import EARLIEST, LATEST
from node.protocols.sources.kafka.connection import Brokers
from node.protocols.sources.kafka.copier import KafkaCopier, Notes
from node.protocols.sources.kafka.group_survey import GroupSurvey, SurveyedGroups
from node.protocols.sources.kafka.topics import SourceTopics, list_offsets
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorPlanItem

_OPTIONS = ("quiet_ms", "sasl_mechanism")
_QUIET_MS = 5_000
_POLL_S = 0.25
_NAMED_MAX = 5


class KafkaSource:
    """Implements SourceDriver. It only reads at the source, and joins no group there."""

    def __init__(self, api: BrokerApi) -> None:
        del api  # Clients cannot write read-only topics, so the run's sink does.

    async def check(self, run: MirrorRun) -> str:
        config = run.config
        run.refuse_settings("a Kafka source", "drain")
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
                    await _FinalCopy(run, brokers, copier).finish(_quiet_s(run.config))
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
        if not topic.blocker and node_id in brokers.addresses
    ]
    firsts = await list_offsets(brokers, places, EARLIEST)
    ends = await list_offsets(brokers, places, LATEST)
    for name, topic in sorted(topics.by_name.items()):
        item = MirrorPlanItem(kind="topic", name=name, obstacle=topic.blocker)
        if not topic.blocker:
            own = [(topic, index) for index in range(len(topic.leaders))]
            count = sum(ends[place] - firsts[place] for place in own if place in ends)
            item.detail = f"{len(own)} partitions, up to {count} records, as {topic.local_name}"
            if run.is_name_taken(topic.local_name):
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


class _FinalCopy:
    """Copies during a planned promotion, until nothing more will come from the source.

    A mirror cannot stop Kafka's clients. It waits until the source has not changed for a while, no
    copied group has members, and all records and offsets are stored here.
    """

    def __init__(self, run: MirrorRun, brokers: Brokers, copier: KafkaCopier) -> None:
        self._run = run
        self._brokers = brokers
        self._copier = copier
        self._ends: dict[tuple[str, int], int] | None = None
        self._offsets: dict[str, object] | None = None
        self._changed_at = 0.0
        self._change = ""  # what the source did last

    async def finish(self, quiet_s: float) -> None:
        """Returns after a round that began when the source had been unchanged for `quiet_s`."""
        now = asyncio.get_running_loop().time
        with Notes(self._run) as notes:
            while True:
                began = now()
                try:
                    blockers, is_copied = await self._round()
                except (SourceError, RequestRefused) as error:
                    blockers = [problem_of(error)]
                    is_copied = False
                is_quiet = began >= self._changed_at + quiet_s
                if is_quiet and is_copied and not blockers:
                    return
                if self._change and not is_quiet:
                    blockers.insert(0, self._change)
                if blockers:
                    notes.show({"": f"the promotion waits, because {'; '.join(blockers)}"})
                elif is_copied:
                    notes.show({}, {"": f"the source must stay unchanged for {quiet_s:g} s"})
                else:
                    notes.show({})
                await asyncio.sleep(max(_POLL_S, now() - began))

    async def _round(self) -> tuple[list[str], bool]:
        """Returns what an operator has to solve, and whether all records are stored. It checks the
        records before it copies the offsets, which never pass them."""
        copier = self._copier
        await copier.copy_topics()
        places = {key: (copy.topic, copy.index) for key, copy in copier.copies.items()}
        found = await list_offsets(self._brokers, places.values(), LATEST)
        ends = {key: found[place] for key, place in places.items()}
        firsts = await list_offsets(self._brokers, places.values(), EARLIEST)
        behind = [
            copy
            for key, copy in copier.copies.items()
            if not copy.has_reached(firsts[places[key]], ends[key])
        ]
        if ends != self._ends:
            before = ends if self._ends is None else self._ends
            written = (places[key][0].name for key in ends if ends[key] != before.get(key, 0))
            self._changed("producers still write to {}; stop them", written)
        self._ends = ends
        groups = await copier.copy_groups()
        offsets: dict[str, object] = {group.name: group.offsets for group in groups}
        if offsets != self._offsets:
            former = offsets if self._offsets is None else self._offsets
            moved = (name for name in offsets if offsets[name] != former.get(name))
            self._changed("the groups {} still commit offsets; stop their consumers", moved)
        self._offsets = offsets
        staged = (g.name for g in groups if any(None in one.values() for one in g.offsets.values()))
        blockers = [
            _about(
                "the groups {} have active members; stop their consumers",
                (group.name for group in groups if group.has_members),
            ),
            _about(
                "transactions are still open at the source in {}",
                (copy.progress.subject for copy in behind if copy.awaits_transaction),
            ),
            _about("transactions have not committed the offsets of the groups {}", staged),
            _about("the topics {} have problems", copier.topic_notes.problems),
            "some group offsets are not copied" if copier.group_notes.problems else "",
            copier.sink.first_refusal(),
        ]
        return list(filter(None, blockers)), not behind

    def _changed(self, text: str, names: Iterable[str]) -> None:
        self._changed_at = asyncio.get_running_loop().time()
        self._change = _about(text, names) or self._change


def _about(text: str, names: Iterable[str]) -> str:
    """Puts the first names into the text. Returns an empty string if there are none."""
    listed = sorted(set(names))
    more = f" and {len(listed) - _NAMED_MAX} more" if len(listed) > _NAMED_MAX else ""
    return text.format(", ".join(listed[:_NAMED_MAX]) + more) if listed else ""
