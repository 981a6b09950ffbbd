"""Answers the pulls of followers for a source that does not serve its logs.

A *pull* asks for the next log entries of a partition. Such a source offers only *captures*, the
snapshots that backups read. This module compares a new capture with the one that was copied last.
If they differ, it reports that the log lacks entries, so the follower (standby/follower.py) copies
the new records and the whole state.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import suppress
from dataclasses import dataclass

from node.log.copying.capture_reader import Caller
from node.messaging.mirrors.run import MirrorRun, SourceError
from node.v1 import mirror_feed_pb2 as pb
from quorumq.methods import DESCRIBE_TOPIC
from quorumq.v1.admin_pb2 import DescribeTopicRequest

CAPTURED = "captured."  # The lineage of such a copy begins with this.
INTERVAL_S = 10.0
_FINAL_INTERVAL_S = 0.5
_AT_ONCE = 8


@dataclass(slots=True)
class _Copy:
    """The copy has all that the source had at `checked_at_ms`, when its capture had `digest`."""

    checked_at_ms: int
    digest: bytes = b""


class CapturePulls:
    """Answers the pulls of one SourceLink. Its tables are keyed by topic id and partition."""

    def __init__(self, run: MirrorRun, source: Caller) -> None:
        self._run = run
        self._source = source
        self._requested: dict[tuple[str, int], _Copy] = {}  # The follower was told to copy these.
        self._copied: dict[tuple[str, int], _Copy] = {}
        self._unreported: set[tuple[str, int]] = set()  # just copied, so not compared next time
        self._slots = asyncio.Semaphore(_AT_ONCE)

    async def answer(self, pull: pb.Pull) -> pb.Pulled:
        """Raises SourceError."""
        key = (pull.topic_id, pull.partition)
        now_ms = self._run.context.now_ms
        if not pull.HasField("after"):
            # A copy is under way, and the follower has no position until that is complete.
            if key in self._requested or key not in self._unreported:
                self._copied[key] = self._requested.pop(key, _Copy(now_ms()))
            self._unreported.add(key)
            return await self._describe(pull)
        if key in self._unreported and not pull.final_version:
            self._unreported.discard(key)
            result = await self._describe(pull)
        else:
            if pull.final_version or not pull.at_once:
                await asyncio.sleep(_FINAL_INTERVAL_S if pull.final_version else INTERVAL_S)
            latest = _Copy(now_ms(), await self._digest(pull))
            result = await self._describe(pull)
            if key not in self._copied or self._copied[key].digest != latest.digest:
                self._requested[key] = latest
                result.lacks_entries = True
                return result
            self._copied[key] = latest
            result.is_final = pull.final_version > 0
        if not result.is_final:  # The follower then shows the time since the check as its lag.
            result.end_index = result.index + 1
            result.age_ms = max(1, now_ms() - self._copied[key].checked_at_ms)
        return result

    async def _describe(self, pull: pb.Pull) -> pb.Pulled:
        """Returns a result without entries, with the source partition's end offset and lineage."""
        topic = self._run.copy_of(pull.topic_id)
        if topic is None:
            raise SourceError("it has deleted the topic")
        request = DescribeTopicRequest(
            name=topic.name, topic_id=pull.topic_id, partitions=[pull.partition]
        )
        async with self._slots:
            described = (await self._source.call(DESCRIBE_TOPIC, request)).partitions
        info = next((info for info in described if info.partition == pull.partition), None)
        if info is None or info.HasField("error"):
            raise SourceError(info.error.message if info else "it has no such partition")
        return pb.Pulled(
            index=pull.after,
            end_index=pull.after,
            next_offset=info.latest_offset,
            lineage=f"{CAPTURED}{info.recovered_at_ms}",
        )

    async def _digest(self, pull: pb.Pull) -> bytes:
        """Returns a value that changes with the records or the state of the source's partition."""
        async with self._slots:
            capture = await self._run.capture(self._source, pull.topic_id, pull.partition)
            with suppress(SourceError):
                await capture.release()
        return hashlib.sha256(capture.summary.SerializeToString(deterministic=True)).digest()
