"""Keeps a mirror's topics and groups equal to those of its Kafka source.

`KafkaCopier` polls the source's metadata and group offsets. It gives each partition a
`PartitionCopy`, which stores records, and assigns it to a `Fetcher` at the partition's leader.

A *problem* says why something is not copied, and a *notice* what a copy lacks. Both are shown by
subject, where "" is the whole mirror. `MirrorRun.is_draining` means that a promotion is waiting.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from itertools import groupby
from typing import Any

from kafka.protocol.consumer import FetchRequest

from cluster.tasks import TaskGroup
from node.api.mirrors.group_sink import CopiedGroup, GroupSink
from node.api.mirrors.log_sink import LogSink, PartitionSink
from node.api.mirrors.sources import MirrorRun, Progress, SourceError, problem_of
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.base.work.pace import pause_if_due
from node.base.work.steps import slices
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.fetch import READ_COMMITTED
from node.protocols.sources.kafka.connection import Address, BrokerConnection, Brokers, code_name
from node.protocols.sources.kafka.group_survey import CONFIGS_S, GroupSurvey
from node.protocols.sources.kafka.groups import SourceGroup
from node.protocols.sources.kafka.partition import PartitionCopy, QueuedBytes
from node.protocols.sources.kafka.topics import SourceTopic, SourceTopics

_POLL_S = 2.0
_POLL_S_MIN = 0.25
_IDLE_FACTOR = 4  # A large source is polled less often, so that polling takes a fifth of the time.
_DELETION_GRACE_S = 2.0  # A broker that has just started may not know a topic yet.
_NOTES_MAX = 100
PARTITIONS_MAX = 250  # of one fetcher, so that its messages are encoded and decoded quickly
_BYTES_MAX = 4 << 20
_PARTITION_BYTES_MAX = 1 << 20
_QUEUED_BYTES_MAX = 32 << 20
# A fetch waits briefly if it leaves out partitions that will soon be ready.
_IDLE_MS = 1_000
_RETRY_MS = 200
_BUSY_MS = 10
_LAST_VERSION_BY_NAME = 12  # of Fetch
_FIRST_VERSION_BY_ID = 13
_Topic = FetchRequest.FetchTopic


class Fetcher:
    """Fetches the committed records of some partitions from their leader at the source.

    It has its own connection, because a fetch waits for records. `suspect_leaders` is called when
    the source's metadata seems outdated.
    """

    def __init__(
        self,
        run: MirrorRun,
        brokers: Brokers,
        address: Address,
        queued: QueuedBytes,
        suspect_leaders: Callable[[], None],
    ) -> None:
        self._run = run
        self._brokers = brokers
        self._queued = queued
        self._connection = BrokerConnection(brokers.login, address)
        self._suspect_leaders = suspect_leaders
        self._copies: dict[PartitionCopy, None] = {}  # Those that were served last come last.
        self._changed = asyncio.Event()

    def assign(self, copies: Sequence[PartitionCopy]) -> None:
        if self._copies.keys() != set(copies):
            self._copies = dict.fromkeys(copies)
            for copy in copies:
                copy.changed = self._changed.set
            self._changed.set()

    async def run(self) -> None:
        try:
            while True:
                self._changed.clear()
                now = asyncio.get_running_loop().time()
                ready = [copy for copy in self._copies if copy.is_ready(now)]
                if ready and self._queued.count < _QUEUED_BYTES_MAX:
                    await self._fetch(ready)
                else:
                    await wait_at_most(_RETRY_MS / 1000, self._changed.wait())
        finally:
            self._connection.close()

    async def _fetch(self, ready: list[PartitionCopy]) -> None:
        asked_ms = self._run.context.now_ms()
        # Each copy and its fetched position, by topic name and also by topic id, because the
        # version of the response decides which of the two it has.
        asked: dict[tuple[object, int], tuple[PartitionCopy, int]] = {}
        for copy in ready:
            entry = copy, copy.position or 0
            asked[copy.topic.name, copy.index] = asked[copy.topic.uuid, copy.index] = entry
        has_ids = all(copy.topic.uuid for copy in ready)
        version_max = _FIRST_VERSION_BY_ID if has_ids else _LAST_VERSION_BY_NAME
        try:
            request = self._request(ready)
            response = await self._connection.ask(request, version_max)
            if response.error_code:
                raise SourceError(
                    f"the source refuses to be read, with error {response.error_code}"
                )
        except SourceError as error:
            for copy in ready:
                copy.fail(str(error))
            self._suspect_leaders()
            return
        for topic in response.responses:
            for fetched in topic.partitions:
                copy, position = asked[topic.topic or topic.topic_id, fetched.partition_index]
                if fetched.error_code:
                    self._suspect_leaders()
                if fetched.records and copy in self._copies:
                    self._copies[copy] = self._copies.pop(copy)  # to the end, for fairness
                    await self._run.spend(len(fetched.records))
                if copy in self._copies:  # It may have been reassigned during any wait.
                    await copy.receive(fetched, position, asked_ms, self._brokers)
                await pause_if_due()

    def _request(self, ready: list[PartitionCopy]) -> Any:
        wait_ms = _IDLE_MS if len(ready) == len(self._copies) else _RETRY_MS
        if any(copy.is_busy for copy in self._copies):
            wait_ms = _BUSY_MS
        topics = [
            _Topic(
                topic=topic.name,
                topic_id=topic.uuid,
                partitions=list(map(_partition_request, copies)),
            )
            for topic, copies in groupby(ready, lambda copy: copy.topic)
        ]
        return FetchRequest(
            max_wait_ms=wait_ms,
            min_bytes=1,
            max_bytes=min(self._run.config.bytes_per_s // 4 or _BYTES_MAX, _BYTES_MAX),
            isolation_level=READ_COMMITTED,
            topics=topics,
            forgotten_topics_data=[],
        )


def _partition_request(copy: PartitionCopy) -> Any:
    """Returns one partition's part of a fetch request."""
    _, leader_epoch = copy.topic.leaders[copy.index]
    return _Topic.FetchPartition(
        partition=copy.index,
        current_leader_epoch=leader_epoch,
        fetch_offset=copy.position,
        last_fetched_epoch=copy.note.epoch,
        partition_max_bytes=_PARTITION_BYTES_MAX,
    )


class Notes(ExitStack):
    """Shows problems and notices in the mirror's status. Each `show` replaces the previous ones."""

    def __init__(self, run: MirrorRun) -> None:
        super().__init__()
        self.problems: Mapping[str, str] = {}
        self._run = run

    def show(self, problems: Mapping[str, str], notices: Mapping[str, str] | None = None) -> None:
        self.close()
        self.problems = problems
        for subject, text in list(problems.items())[:_NOTES_MAX]:
            self.enter_context(self._run.showing(Progress(problem=_named(subject, text))))
        for subject, text in list((notices or {}).items())[:_NOTES_MAX]:
            self.enter_context(self._run.showing(Progress(notice=_named(subject, text))))


class KafkaCopier:
    """Serves one run. `copy_topics` and `copy_groups` raise SourceError and RequestRefused."""

    def __init__(
        self, run: MirrorRun, brokers: Brokers, tasks: TaskGroup, stack: ExitStack
    ) -> None:
        self.topics = SourceTopics(run, brokers)
        self.sink = LogSink(run)
        self.copies: dict[tuple[str, int], PartitionCopy] = {}  # by topic id and partition
        self.topic_notes = stack.enter_context(Notes(run))
        self.group_notes = stack.enter_context(Notes(run))
        self._run = run
        self._brokers = brokers
        self._tasks = tasks
        self._groups = GroupSink(run, self.sink)
        self._survey = GroupSurvey(run, brokers, self._groups, self.topics.prefix)
        self._store_tasks: dict[PartitionCopy, asyncio.Task[None]] = {}
        # By leader and number, since a leader has one fetcher for every PARTITIONS_MAX partitions.
        self._fetchers: dict[tuple[Address, int], tuple[Fetcher, asyncio.Task[None]]] = {}
        self._missing_since: dict[str, float] = {}  # by the name of a seemingly deleted topic
        self._is_outdated = asyncio.Event()  # A fetcher sets it to bring the next poll forward.
        self._queued = QueuedBytes()
        self._replaces_truncated = False  # An operator wants truncated topics copied anew.

    async def follow_topics(self) -> None:
        """Continues through failures, so that the partitions keep showing their lag."""
        run = self._run
        now = asyncio.get_running_loop().time
        took_s = 0.0
        while True:
            await asyncio.sleep(max(_POLL_S_MIN, took_s))
            await wait_at_most(max(_POLL_S, _IDLE_FACTOR * took_s), self._is_outdated.wait())
            self._is_outdated.clear()
            began = now()
            try:
                await self.copy_topics()
                took_s = min(now() - began, _POLL_S)
            except (SourceError, RequestRefused) as error:
                run.whole.fail(problem_of(error), run.context.now_ms())

    async def follow_groups(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            began = now()
            try:
                await self.copy_groups()
            except (SourceError, RequestRefused) as error:
                self.group_notes.show({"": f"group offsets are not copied: {problem_of(error)}"})
            await asyncio.sleep(_POLL_S + _IDLE_FACTOR * min(now() - began, _POLL_S))

    async def copy_topics(self) -> None:
        run = self._run
        topics = self.topics
        await topics.read()
        await self._check_position()
        await (topics.describe(_POLL_S) if run.is_draining else topics.describe())
        listed = list(topics.by_name.values())
        problems = {topic.name: topic.blocker for topic in listed if topic.blocker}
        deleted = await self._deleted(listed, problems)
        wanted = {}
        for topic in listed:
            if (copied := topic.copied()) is not None:
                wanted[topic.topic_id] = copied
            await pause_if_due()
        await self.sink.put_topics(wanted, deleted)
        await self._assign(listed)
        notices = {topic.name: "; ".join(topic.omissions) for topic in listed if topic.omissions}
        self.topic_notes.show(problems, notices)
        run.whole.problem = ""
        run.whole.behind_since_ms = None
        run.whole.is_copying = False

    async def _check_position(self) -> None:
        """Refuses a changed source cluster, and notices a rescan that an operator has requested.

        The mirror's stored position is `RESCANS CLUSTER_ID`.
        """
        run = self._run
        cluster_id = self.topics.cluster_id
        stored_rescans, _, stored_cluster_id = run.current.position.decode().partition(" ")
        if stored_cluster_id and stored_cluster_id != cluster_id:
            raise SourceError(
                f"the address leads to the cluster {cluster_id}, not to {stored_cluster_id}"
            )
        if stored_rescans != str(run.row.rescans):
            # While the catalog refuses a row, resuming without --replace asks for a rescan too.
            self._replaces_truncated = bool(stored_rescans) and not self.sink.first_refusal()
            await run.copy_rows([], f"{run.row.rescans} {cluster_id}".encode())

    async def _deleted(self, listed: list[SourceTopic], problems: dict[str, str]) -> list[str]:
        """Returns the ids of the copied topics that the source has certainly deleted, and of those
        that an operator wants copied anew."""
        by_local_name = {topic.local_name: topic for topic in listed}
        replaced = self.copies.values() if self._replaces_truncated else ()
        deleted = sorted({one.topic.topic_id for one in replaced if one.was_truncated})
        missing = {}
        for copy in self.sink.copies():
            if (topic := by_local_name.get(copy.name)) is None:
                missing[self.topics.source_name(copy.name)] = copy.source_id
            elif topic.topic_id != copy.source_id and not topic.blocker:
                deleted.append(copy.source_id)
        now = asyncio.get_running_loop().time()
        before = self._missing_since
        codes = await self.topics.errors_of(list(missing)) if missing else {}
        self._missing_since = {}
        for name, code in codes.items():
            if code != KafkaCode.UNKNOWN_TOPIC_OR_PARTITION:
                problems[name] = f"the source no longer lists it: {code_name(code)}"
                continue
            self._missing_since[name] = before.get(name, now)
            if self._missing_since[name] + _DELETION_GRACE_S <= now:
                deleted.append(missing[name])
            else:
                problems[name] = "the source seems to have deleted it"
        return deleted

    async def _assign(self, listed: Iterable[SourceTopic]) -> None:
        """Gives each partition a task that stores it, and a fetcher at its leader."""
        copies = {}
        by_leader = defaultdict[Address, list[PartitionCopy]](list)
        for topic in listed:
            if (row := self._run.copy_of(topic.topic_id)) is None:
                continue
            for index, (node_id, _) in enumerate(topic.leaders[: row.partitions]):
                copy = self.copies.get((topic.topic_id, index))
                if copy is None or copy.topic is not topic or copy.sink.topic.number != row.number:
                    sink = PartitionSink(self._run, row, index)
                    copy = PartitionCopy(self._run, topic, index, sink, self._queued)
                    self._store_tasks[copy] = self._tasks.start(
                        copy.store(), name=copy.progress.subject
                    )
                    await pause_if_due()
                copies[topic.topic_id, index] = copy
                if (address := self._brokers.addresses.get(node_id)) is None:
                    copy.fail("it has no leader at the source")
                else:
                    by_leader[address].append(copy)
                await pause_if_due()
        self.copies = copies
        for copy in self._store_tasks.keys() - set(copies.values()):
            self._store_tasks.pop(copy).cancel()
        self._assign_fetchers(by_leader)

    def _assign_fetchers(self, by_leader: Mapping[Address, list[PartitionCopy]]) -> None:
        shares = {
            (address, number): share
            for address, copies in by_leader.items()
            for number, share in enumerate(slices(copies, PARTITIONS_MAX))
        }
        for key in self._fetchers.keys() - shares.keys():
            _, task = self._fetchers.pop(key)
            task.cancel()
        for key, share in shares.items():
            if key not in self._fetchers:
                address, _ = key
                new = Fetcher(
                    self._run, self._brokers, address, self._queued, self._is_outdated.set
                )
                self._fetchers[key] = new, self._tasks.start(new.run(), name="fetcher")
            fetcher, _ = self._fetchers[key]
            fetcher.assign(share)

    async def copy_groups(self) -> list[SourceGroup]:
        """Copies the groups' configs and offsets. Returns those with offsets in copied topics."""
        mark = self.sink.mark()
        copies = list(self.copies.values())
        ends = {copy: copy.sink.stored.next_offset for copy in copies}
        topic_ids = {copy.topic.name: copy.topic.topic_id for copy in copies}
        survey = await self._survey.read(topic_ids, _POLL_S if self._run.is_draining else CONFIGS_S)
        groups = survey.groups
        problem = survey.problem
        problems = {f"group {one.name[:200]}": one.problem for one in groups if one.problem}
        if not self.topics.has_all_coordinators:
            problem = problem or "some consumer groups have no coordinator at the source"
        answered = {one.key: one for one in groups if one.key and not one.problem}
        readers = self._readers(answered, topic_ids, is_complete=not (problem or problems))
        await self._groups.put_configs(survey.configs, survey.unread)
        await self._groups.put_groups(
            [(topic_id, key) for topic_id, keys in readers.items() for key in keys],
            {key: CopiedGroup(one.name, one.is_share_group) for key, one in answered.items()},
        )

        async def commit(copy: PartitionCopy) -> None:
            of_topic = readers[copy.topic.topic_id]
            await pause_if_due()
            offsets = {
                key: group.offset_in(copy.topic.name, copy.index, ends[copy]) if group else None
                for key, group in of_topic.items()
            }
            if copy.position is not None:
                await copy.sink.commit(offsets, mark)

        await ask_each(copies, commit)
        notices = {f"group {name[:200]}": "; ".join(one) for name, one in survey.omissions.items()}
        self.group_notes.show(problems | ({"": problem} if problem else {}), notices)
        return [group for group in groups if group.offsets]

    def _readers(
        self,
        answered: Mapping[str, SourceGroup],
        topic_ids: Mapping[str, str],
        *,
        is_complete: bool,
    ) -> defaultdict[str, dict[str, SourceGroup | None]]:
        """Returns the groups that need a subscription, by topic id and escaped name.

        `answered` has the groups that were read, which are all if `is_complete`. A subscription
        stays, with None for its group, unless that is known to have no offsets in the topic.
        """
        readers = defaultdict[str, dict[str, SourceGroup | None]](dict)
        for topic_id, key in self._groups.groups():
            is_unknown = key not in answered and not is_complete
            is_topic_copied = (topic_id, 0) in self.copies
            if is_unknown or not is_topic_copied:
                readers[topic_id][key] = None
        for key, group in answered.items():
            for name in group.offsets:
                readers[topic_ids[name]][key] = group
        return readers


def _named(subject: str, text: str) -> str:
    """Puts the subject into the text, as a `Progress` with a subject is shown as a partition."""
    return f"{subject}: {text}" if subject else text
