"""Runs one attempt of a partition operation on the node that is believed to lead the partition.

partition_router.py chooses the node, and repeats the attempt if the response asks for that.

An instance's *host* is its shared group. Loading a parked instance is costly, so an operation with
a `run_parked` variant tries that first. A new or old instance is unusable until its *opening*
(node/store/shared/openings.py) is applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass

from cluster.api import (
    Cluster,
    NotLeader,
    ProposalLost,
    ProposalOutcomeUnknown,
    Throttled,
    Transferring,
)
from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import refused_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.instances import Instances
from node.store.metadata.partition_operations import LeaderNotReady, PartitionOperation
from node.store.metadata.policies.subjects import owning_queue
from node.store.metadata.shared.model import FIRST_INSTANCE_ID, topic_of_instance
from node.store.metadata.topics.model import Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.instance_group import InstanceGroup
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.repair import repair_replica
from node.store.replica.shared_store import SharedStore
from node.store.tiering.errors import NotCached
from node.v1 import forward_pb2 as wire

_CREATION_WAIT_S = 1.0
_FETCH_S_MAX = 2.5  # An attempt then ends with the reason, while the fetch goes on.
# An operation starts again after each fetch. It keeps so many results in memory, so it advances.
_FETCHED_KEPT_MAX = 64

_ALWAYS_LOADED = nullcontext()


@dataclass(eq=False, repr=False)
class OperationRunner:
    """Finds the local leader, runs the operation there, and tells the caller whether to retry."""

    _cluster: Cluster
    _catalog: TopicCatalog
    _replicas: LocalReplicas
    _instances: Instances
    _led_here: Callable[[int], LocalReplica | None]  # by group id; loads an instance if necessary

    def __post_init__(self) -> None:
        self._guards: list[tuple[tuple[str, ...], Callable[[LocalReplica], None]]] = []

    def guard(self, prefixes: tuple[str, ...], check: Callable[[LocalReplica], None]) -> None:
        """Registers a check that precedes each operation whose path has one of the prefixes. It may
        raise the same errors as an operation."""
        self._guards.append((prefixes, check))

    async def run[Q, R](
        self, group_id: int, operation: PartitionOperation[Q, R], request: Q
    ) -> R | wire.OperationResponse:
        """Returns the operation's response, or an OperationResponse with an error or a retry."""
        try:
            is_instance = group_id >= FIRST_INSTANCE_ID
            if is_instance and group_id not in self._replicas.instances:
                response = await self._run_parked(group_id, operation, request)
                if response is not None:
                    return response
            local = self._led_here(group_id)
            if local is None:
                raise self._why_not_led(group_id)
            if is_instance and (opening := local.opening) is not None:
                await asyncio.wait([opening])
                return await self.run(group_id, operation, request)  # The leader may have changed.
            for prefixes, check in self._guards:
                if operation.method.path.startswith(prefixes):
                    check(local)
            kept_loaded = local.group if isinstance(local.group, InstanceGroup) else _ALWAYS_LOADED
            with kept_loaded:
                return await self._run_with_repair(local, operation, request)
        except NotLeader as error:
            return retry_response(wire.RETRY_REASON_NOT_LEADER, str(error))
        except (Transferring, ProposalLost, LeaderNotReady) as error:
            return retry_response(wire.RETRY_REASON_BUSY, str(error))
        except ProposalOutcomeUnknown as error:
            return retry_response(wire.RETRY_REASON_IN_DOUBT, str(error))
        except Exception as error:  # It becomes the response, and `refused_of` logs any bug.
            return wire.OperationResponse(error=refused_of(error).error)

    def _why_not_led(self, group_id: int) -> Exception:
        host = self._instances.host(group_id)
        if host and host.store.leader_term:  # The host is led here, so no other node can help.
            return LeaderNotReady("the partition is not ready")
        return NotLeader(f"node {self._cluster.node_id} does not lead")

    async def _run_parked[Q, R](
        self, group_id: int, operation: PartitionOperation[Q, R], request: Q
    ) -> R | None:
        """Returns None unless the operation has succeeded without loading the instance."""
        host = self._instances.host(group_id)
        if host is None or not host.store.leader_term:
            return None
        number = topic_of_instance(group_id)
        if self._catalog.numbers.next_topic <= number:
            await wait_at_most(_CREATION_WAIT_S, self._await_creation(number))
        if operation.run_parked is None:
            return None
        assert isinstance(host.store, SharedStore)
        with suppress(CorruptRow, Throttled):  # The loaded instance handles both.
            topic = self.parked_topic(host, number)
            if topic is not None and not self._is_opened_by_append(host.store, topic):
                self._instances.open(host, [topic])  # proposes any opening that it lacks
            if (opening := host.store.leadership.openings.get(number)) is not None:
                await asyncio.wait([opening])
                topic = self.parked_topic(host, number) if host.store.cache.exists(number) else None
            # With commands in flight (`proposed`), the state on disk is not the latest.
            if topic is not None and number not in host.store.leadership.proposed:
                return await operation.run_parked(host, topic, request)
        return None

    async def _await_creation(self, number: int) -> None:
        """Waits for a topic of which the caller has learned just before this node. Its creation is
        committed, so asking the controller would only add a round trip."""
        while self._catalog.numbers.next_topic <= number:
            await self._cluster.controller.shows(self._catalog.version + 1)

    def _is_opened_by_append(self, shared: SharedStore, topic: Topic) -> bool:
        """Returns whether an instance is new and has no queue, so that its first append need not
        wait for the opening. Raises CorruptRow."""
        return shared.leadership.is_new(topic.number) and owning_queue(self._catalog, topic) is None

    def parked_topic(self, host: LocalReplica, number: int) -> Topic | None:
        """Returns a writable topic whose instance is parked in a shared group that is led here."""
        assert isinstance(host.store, SharedStore)
        topic = self._catalog.topic(number) if host.store.leadership.is_parked(number) else None
        return topic if topic and topic.is_shared and not self._catalog.is_passive(number) else None

    async def _run_with_repair[Q, R](
        self, local: LocalReplica, operation: PartitionOperation[Q, R], request: Q
    ) -> R:
        """Runs the operation, and starts it again after fetching or repairing unreadable data."""
        fetcher: Fetcher | None = None
        while True:
            given = deepcopy(request) if operation.edits_request else request
            try:
                return await operation.run(local, given)
            except NotCached as miss:
                if miss.failure is not None:  # The operation has tried to fetch it.
                    raise
                fetcher = fetcher or Fetcher(_FETCHED_KEPT_MAX)
                try:
                    async with asyncio.timeout(_FETCH_S_MAX):
                        await fetcher.fetch(miss)
                except TimeoutError:
                    raise LeaderNotReady("the leader waits for the remote store") from None
            except (CorruptEntry, CorruptRow) as error:
                if not await repair_replica(self._cluster, local, error):
                    raise


def retry_response(reason: wire.RetryReason, message: str) -> wire.OperationResponse:
    return wire.OperationResponse(retry=wire.Retry(reason=reason, message=message))
