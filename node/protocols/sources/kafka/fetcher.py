"""Fetches the committed records of some partitions from their leader at a Kafka source."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Any

from kafka.protocol.consumer import FetchRequest

from node.api.mirrors.sources import MirrorRun, SourceError
from node.base.background.timing import wait_at_most
from node.base.work.runners import WorkPace
from node.protocols.kafka.fetch import READ_COMMITTED
from node.protocols.sources.kafka.connection import Address, BrokerConnection, Brokers
from node.protocols.sources.kafka.partition import PartitionCopy, QueuedBytes

PARTITIONS_MAX = 250  # of one fetcher, so that its messages are encoded and decoded quickly
_BYTES_MAX, _PARTITION_BYTES_MAX = 4 << 20, 1 << 20
_QUEUED_BYTES_MAX = 32 << 20
# A fetch waits briefly if it leaves out partitions that will soon be ready.
_IDLE_MS, _RETRY_MS, _BUSY_MS = 1_000, 200, 10
_LAST_VERSION_BY_NAME = 12
_PARTITION_US = 15
_Topic = FetchRequest.FetchTopic


class Fetcher:
    """Has a connection of its own, because a fetch waits for records. `suspect_leaders` is called
    when the source's metadata seems outdated."""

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
        self._pace = WorkPace()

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
        asked: dict[tuple[object, int], tuple[PartitionCopy, int]] = {}  # by name and by id
        for copy in ready:
            entry = copy, copy.position or 0
            asked[copy.topic.name, copy.index] = asked[copy.topic.uuid, copy.index] = entry
        has_ids = all(copy.topic.uuid for copy in ready)
        try:
            request = self._request(ready)
            response = await self._connection.ask(request, _LAST_VERSION_BY_NAME + has_ids)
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
                    self._copies[copy] = self._copies.pop(copy)
                    await self._run.spend(len(fetched.records))
                if copy in self._copies:
                    await copy.receive(fetched, position, asked_ms, self._brokers, self._pace)
                await self._pace.spend(_PARTITION_US)

    def _request(self, ready: list[PartitionCopy]) -> Any:
        wait_ms = _IDLE_MS if len(ready) == len(self._copies) else _RETRY_MS
        if any(copy.is_busy for copy in self._copies):
            wait_ms = _BUSY_MS
        topics = [
            _Topic(
                topic=topic.name,
                topic_id=topic.uuid,
                partitions=[
                    _Topic.FetchPartition(
                        partition=copy.index,
                        current_leader_epoch=topic.leaders[copy.index][1],
                        fetch_offset=copy.position,
                        last_fetched_epoch=copy.epoch,
                        partition_max_bytes=_PARTITION_BYTES_MAX,
                    )
                    for copy in copies
                ],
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
