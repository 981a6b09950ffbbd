"""Renames streams, and keeps entries that were sent to the old name out of them afterwards.

The catalog changes the name. An XADD may be under way by then, and whoever renamed the stream may
read and delete it next. The leader therefore refuses entries for another name, and a renaming waits
until the leader knows the new one and has applied what it accepted before.

A later leader may have an older catalog. The renaming therefore logs the topic's settings version,
and a leader that has a lower one catches up first. Other streams never need the controller.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from google.protobuf.empty_pb2 import Empty

from cluster.api import NotLeader, RandomSource
from cluster.controller.commands import Done
from node.base.background.timing import poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring
from node.log.redis_streams.expiry import propose_change
from node.store.metadata.catalog_access import FRESH_S, CatalogAccess
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter, topic_deleted
from node.store.metadata.renaming import RenameTopic
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables
from node.store.replica.local import LocalReplica
from node.v1 import definitions_pb2 as own
from node.v1 import entries_pb2 as pb

_APPLIED_POLL_S = 0.002
# The writer id under which renamings are logged, with the settings version as the change's number.
_RENAMER = 0


@dataclass(eq=False, repr=False)
class StreamRenaming:
    """Serves RENAME: changes the name in the catalog, and has the stream's leader confirm it."""

    _router: PartitionRouter
    _access: CatalogAccess
    _random: RandomSource

    def __post_init__(self) -> None:
        self._settle = self._router.offer("rename.settle", self._settle_here)

    async def rename(
        self, request: own.RenameStreamRequest, check: Callable[[Topic], None], deadline: Deadline
    ) -> bool:
        """Returns False if the new name is taken and the request `replaces` nothing. `check` may
        refuse the renamed and the replaced topic. Raises RequestRefused."""
        catalog = self._access.catalog
        source_per_attempt = list[Topic]()
        renaming_id = self._random.randrange(1, 1 << 64).to_bytes(8)

        def rename_command() -> RenameTopic:
            # A second try must not rename a stream that has taken the name meanwhile.
            topic_id = source_per_attempt[0].topic_id if source_per_attempt else None
            topic = self._access.topic_here(request.name, topic_id)
            source_per_attempt.append(topic)
            check(topic)
            if (replaced := catalog.topic_by_name(request.new_name)) is not None:
                if not request.replaces:
                    raise RequestRefused("ALREADY_EXISTS", f"topic {replaced.name} exists")
                check(replaced)
            settings = own.StoredRedisKey.FromString(topic.settings)  # It keeps the other fields.
            settings.redis_key = request.redis_key
            settings.renamed_by = renaming_id
            return RenameTopic(
                topic_id=topic.topic_id,
                settings_version=topic.settings_version,
                name=request.new_name,
                settings=settings.SerializeToString(),
                replaced_id=replaced.topic_id if replaced else "",
            )

        with ignoring("ALREADY_EXISTS"):
            await self._access.command(rename_command, Done, deadline)
            group_ids = source_per_attempt[-1].group_ids
            for answer in await self._router.ask_all(group_ids, self._settle, Empty(), deadline):
                if isinstance(answer, RequestRefused) and answer.reason != "TOPIC_NOT_FOUND":
                    text = f"the leader has not confirmed the new name: {answer.error.message}"
                    raise RequestRefused("OUTCOME_UNKNOWN", text)
            return True
        return False

    async def _settle_here(self, local: LocalReplica, _request: Empty) -> Empty:
        """Makes the leader learn the new name, and log its settings version."""
        await catch_up(self._access, local)
        if (topic := self._access.catalog.topic(local.topic)) is not None:
            change = pb.EntryChange(writer=_RENAMER, number=topic.settings_version)
            change.set_expiry.SetInParent()  # Without rules, only the number is stored.
            with ignoring("OPERATION_CONFLICT"):  # It has expired, or has a higher number.
                await propose_change(local, change)
        return Empty()


def renaming_of(catalog: TopicTables, known: Topic) -> RequestRefused | None:
    """Returns the refusal for a reader whose topic has got another name since it was resolved."""
    topic = catalog.topic(known.number)
    if topic is None or topic.name == known.name:
        return None
    return RequestRefused("TOPIC_NOT_FOUND", f"topic {known.name} was renamed")


async def catch_up(access: CatalogAccess, local: LocalReplica) -> None:
    """Learns of the renamings of earlier terms. Raises LeaderNotReady."""
    term = local.store.leader_term
    if not await access.fresh(Deadline(FRESH_S)):
        raise LeaderNotReady("the controller does not answer")
    local.redis.caught_up_term = term


def may_miss_renaming(router: PartitionRouter, local: LocalReplica) -> bool:
    """Returns whether the log has a renaming that this node's catalog may lack.

    One catch-up per term suffices: after a restore or a forced recovery, even a current catalog may
    have a lower version.
    """
    logged = local.store.machine.entries.writers.get(_RENAMER)
    if logged is None or local.redis.caught_up_term == local.store.leader_term:
        return False
    topic = router.catalog.topic(local.topic)
    return topic is not None and topic.settings_version < logged.number


def has_other_name(router: PartitionRouter, local: LocalReplica, name: str) -> bool:
    """Returns whether the leader's catalog cannot confirm the name that a sender gave, if any."""
    topic = router.catalog.topic(local.topic) if name else None
    return topic is not None and (topic.name != name or may_miss_renaming(router, local))


async def require_name(router: PartitionRouter, local: LocalReplica, name: str) -> None:
    """Checks a name that `has_other_name` doubts. Returns if only this node's catalog was behind.
    Raises RequestRefused TOPIC_NOT_FOUND, or LeaderNotReady if the controller does not answer."""
    topic = router.catalog.topic(local.topic)
    try:
        await router.topic(name, topic.topic_id if topic else "", Deadline(FRESH_S))
    except RequestRefused as refused:
        if refused.reason == "NO_LEADER":
            raise LeaderNotReady(refused.error.message) from refused
        raise topic_deleted() from None


async def await_proposals(local: LocalReplica) -> None:
    """Returns when all that this leader has proposed is applied. Raises NotLeader."""
    group = local.group
    term = group.term
    index = group.last_index

    def is_deposed() -> bool:
        return not group.is_leader or group.term != term

    await poll_until(lambda: is_deposed() or group.applied_index >= index, _APPLIED_POLL_S)
    if is_deposed():
        raise NotLeader("leadership was lost meanwhile")
    await group.read_index()
