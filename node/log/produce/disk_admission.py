"""Tells a node whose disk is full, or short of space, which topics still accept records.

The leader of a partition decides that for each batch. But a publisher without confirmations never
retries, so it has to be blocked before its message is accepted. Its node asks the leaders ahead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from google.protobuf.empty_pb2 import Empty

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.store.metadata.partition_router import SMALL_PARTITION_SHARE, PartitionRouter
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom

ANSWER_LIFETIME_S = 0.5
TOPICS_MAX = 256  # Asking about more would load them all, so a full disk blocks their message.
_ASK_TIMEOUT_S = 2.0


class DiskAdmission:
    """Asks the leaders of topics, and remembers their answers briefly."""

    def __init__(self, router: PartitionRouter, disk: DiskRoom) -> None:
        self._disk = disk
        self._router = router
        self._now = asyncio.get_running_loop().time
        self._answers: dict[str, bool] = {}  # by topic id
        self._expires_at = 0.0
        self._ask = router.offer("produce.disk_admission", self._check_here)

    @property
    def is_needed(self) -> bool:
        return self._disk.full or self._router.is_short_of_space

    def is_known_to_admit(self, topic_ids: Collection[str]) -> bool:
        if len(topic_ids) > TOPICS_MAX:
            return not self._disk.full
        return all(map(self._recent_answers().get, topic_ids))

    async def admits(self, topic_ids: Collection[str]) -> bool:
        """Returns whether all partitions of the topics accept records."""
        if len(topic_ids) > TOPICS_MAX:
            return not self._disk.full
        known = self._recent_answers()
        if not all(known.get(topic_id, True) for topic_id in topic_ids):
            return False
        unknown = [topic_id for topic_id in topic_ids if topic_id not in known]
        return all(await ask_each(unknown, self._ask_leaders))

    async def _ask_leaders(self, topic_id: str) -> bool:
        topic = self._router.catalog.topic_by_id(topic_id)
        group_ids = topic.group_ids if topic else ()
        deadline = Deadline(_ASK_TIMEOUT_S)
        answers = await self._router.ask_all(group_ids, self._ask, Empty(), deadline)
        reasons = {answer.reason for answer in answers if isinstance(answer, RequestRefused)}
        admits = not reasons if self._disk.full else "DISK_FULL" not in reasons
        self._recent_answers()[topic_id] = admits
        return admits

    def _recent_answers(self) -> dict[str, bool]:
        if self._now() >= self._expires_at:
            self._answers = {}
            self._expires_at = self._now() + ANSWER_LIFETIME_S
        return self._answers

    async def _check_here(self, local: LocalReplica, _request: Empty) -> Empty:
        # The other half is for the messages that are accepted until the next question.
        share = SMALL_PARTITION_SHARE / 2
        self._router.refuse_if_full(
            local, disk_full=self._disk.full, reserve_share=share, is_early=True
        )
        return Empty()
