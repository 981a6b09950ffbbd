"""Drives the mirrors whose source is `kafka://HOST:PORT`.

This module checks the settings, answers dry runs and finishes a planned promotion. `KafkaCopier`
does the copying. A promotion ends the mirroring and makes the copies writable; a planned one first
waits for the last records, and `MirrorRun.is_draining` is true meanwhile.
"""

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
from node.protocols.sources.kafka.groups import SourceGroup
from node.protocols.sources.kafka.partition import PartitionCopy
from node.protocols.sources.kafka.topics import SourceTopics, list_offsets
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorPlanItem

_OPTIONS = ("quiet_ms", "sasl_mechanism")
_QUIET_MS = 5_000  # by default, how long the source must stay unchanged before a promotion
_POLL_S = 0.25
_NAMED_MAX = 5  # topics or groups in one message


class KafkaSource:
    """Implements SourceDriver. It only reads at the source, and joins no group there."""

    def __init__(self, api: BrokerApi) -> None:
        del api  # Copies are read-only for the API, so all writes go through the run's sink.

    async def check(self, run: MirrorRun) -> str:
        config = run.config
        run.refuse_settings("a Kafka source", "drain")
        if unknown := sorted(config.options.keys() - set(_OPTIONS)):
            text = f"has no {unknown[0][:100]} for a Kafka source, only {' and '.join(_OPTIONS)}"
            raise bad_request("config.options", text)
        _quiet_s(config)  # validates the option
        with closing(Brokers(run)) as brokers:
            await SourceTopics(run, brokers).read()
        return ""

    async def plan(self, run: MirrorRun) -> AsyncGenerator[MirrorPlanItem]:
        with closing(Brokers(run)) as brokers:
            topics = SourceTopics(run, brokers)
            await topics.read()
            await topics.describe()
            items = [item async for item in _topic_items(run, brokers, topics)]
            survey = GroupSurvey(run, brokers, GroupSink(run, LogSink(run)), topics.prefix)
            items += _group_items(await survey.read(topics.by_name))
        # Items with an obstacle come first, because a long plan is cut off.
        for item in sorted(items, key=lambda item: not item.obstacle):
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
    readable = [
        (topic, index)
        for topic in topics.by_name.values()
        for index, (node_id, _) in enumerate(topic.leaders)
        if not topic.blocker and node_id in brokers.addresses
    ]
    firsts = await list_offsets(brokers, readable, EARLIEST)
    ends = await list_offsets(brokers, readable, LATEST)
    for name, topic in sorted(topics.by_name.items()):
        item = MirrorPlanItem(kind="topic", name=name, obstacle=topic.blocker)
        if not topic.blocker:
            partitions = [(topic, index) for index in range(len(topic.leaders))]
            count = sum(
                ends[partition] - firsts[partition] for partition in partitions if partition in ends
            )
            item.detail = (
                f"{len(partitions)} partitions, up to {count} records, as {topic.local_name}"
            )
            if run.is_name_taken(topic.local_name):
                item.obstacle = "this cluster has another topic of that name"
        yield item
        for omission in topic.omissions:
            yield MirrorPlanItem(kind="config", name=name, obstacle=omission)


def _group_items(survey: SurveyedGroups) -> Iterator[MirrorPlanItem]:
    if survey.problem:
        raise SourceError(survey.problem)
    for group in sorted(survey.groups, key=lambda one: one.name):
        item = MirrorPlanItem(kind="group", name=group.name, obstacle=group.problem)
        if count := sum(map(len, group.offsets.values())):
            what = "a share group with start offsets" if group.is_share_group else "offsets"
            members = ", with active members" if group.has_members else ""
            item.detail = f"{what} in {count} partitions{members}"
        if item.detail or item.obstacle:
            yield item
    for configs in survey.configs.values():
        detail = ", ".join(f"{name}={value}" for name, value in sorted(configs.values.items()))
        yield MirrorPlanItem(kind="group config", name=configs.name, detail=detail)
    for name, omissions in sorted(survey.omissions.items()):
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
        # The source's end offsets and group offsets in the previous round; None before the first.
        self._ends: dict[tuple[str, int], int] | None = None
        self._offsets: dict[str, object] | None = None
        self._changed_at = 0.0  # when they last differed; the first round counts as a change
        self._change = ""  # describes the last change to the operator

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
                # `show` takes problems and then notices, by subject. "" is the whole mirror.
                if blockers:
                    notes.show({"": f"the promotion waits, because {'; '.join(blockers)}"})
                elif is_copied:
                    notes.show({}, {"": f"the source must stay unchanged for {quiet_s:g} s"})
                else:
                    notes.show({})
                await asyncio.sleep(max(_POLL_S, now() - began))

    async def _round(self) -> tuple[list[str], bool]:
        """Copies once. Returns what an operator has to solve, and whether all records are stored.

        Records are checked first, because a group's copied offset never passes the stored records.
        """
        await self._copier.copy_topics()
        behind = await self._check_partitions()
        groups = await self._copier.copy_groups()
        self._note_group_offsets(groups)
        return self._blockers(behind, groups), not behind

    async def _check_partitions(self) -> list[PartitionCopy]:
        """Notes whether the source's end offsets have moved. Returns the copies that lag."""
        copier = self._copier
        partitions = {key: (copy.topic, copy.index) for key, copy in copier.copies.items()}
        latest = await list_offsets(self._brokers, partitions.values(), LATEST)
        ends = {key: latest[partition] for key, partition in partitions.items()}
        firsts = await list_offsets(self._brokers, partitions.values(), EARLIEST)
        behind = [
            copy
            for key, copy in copier.copies.items()
            if not copy.has_reached(firsts[partitions[key]], ends[key])
        ]
        if ends != self._ends:
            before = ends if self._ends is None else self._ends
            grown = (partitions[key] for key in ends if ends[key] != before.get(key, 0))
            written = (topic.name for topic, _ in grown)
            self._record_change("producers still write to {}; stop them", written)
        self._ends = ends
        return behind

    def _note_group_offsets(self, groups: list[SourceGroup]) -> None:
        offsets: dict[str, object] = {group.name: group.offsets for group in groups}
        if offsets != self._offsets:
            former = offsets if self._offsets is None else self._offsets
            moved = (name for name in offsets if offsets[name] != former.get(name))
            self._record_change("the groups {} still commit offsets; stop their consumers", moved)
        self._offsets = offsets

    def _blockers(self, behind: list[PartitionCopy], groups: list[SourceGroup]) -> list[str]:
        """Returns the reasons, other than recent changes, for which the promotion must wait."""
        copier = self._copier
        # An offset is None while a transaction is changing it.
        uncommitted = (
            source_group.name
            for source_group in groups
            if any(None in by_partition.values() for by_partition in source_group.offsets.values())
        )
        blockers = [
            _with_names(
                "the groups {} have active members; stop their consumers",
                (group.name for group in groups if group.has_members),
            ),
            _with_names(
                "transactions are still open at the source in {}",
                (copy.progress.subject for copy in behind if copy.awaits_transaction),
            ),
            _with_names(
                "transactions have not committed the offsets of the groups {}", uncommitted
            ),
            _with_names("the topics {} have problems", copier.topic_notes.problems),
            "some group offsets are not copied" if copier.group_notes.problems else "",
            copier.sink.first_refusal(),
        ]
        return list(filter(None, blockers))

    def _record_change(self, text: str, names: Iterable[str]) -> None:
        self._changed_at = asyncio.get_running_loop().time()
        self._change = _with_names(text, names) or self._change


def _with_names(text: str, names: Iterable[str]) -> str:
    """Puts the first names into the text. Returns an empty string if there are none."""
    listed = sorted(set(names))
    more = f" and {len(listed) - _NAMED_MAX} more" if len(listed) > _NAMED_MAX else ""
    return text.format(", ".join(listed[:_NAMED_MAX]) + more) if listed else ""
