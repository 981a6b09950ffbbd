"""Writes the sizes of the instances in use to the logs of their shared groups.

Every replica sums the logged sizes by namespace, so a storage quota needs to load no instance.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import StorageError
from node.base.background.timing import wait_at_most
from node.base.work.runners import WorkPace
from node.base.work.steps import slices
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import namespace_of
from node.store.replica.shared_entries import encode_changes
from node.store.replica.shared_store import SharedStore
from node.v1.shared_pb2 import InstanceChanges, InstanceSize

_INSTANCE_US = 40
_SIZES_PER_ENTRY = 128
_PROPOSAL_S = 0.5
# The next call makes up for these.
_REPEATED = StorageError, RaftRefused, ProposalLost, ProposalOutcomeUnknown


async def log_instance_sizes(router: PartitionRouter, pace: WorkPace) -> None:
    """Logs the changed sizes in the shared groups led here, for namespaces that have a quota."""
    pool = router.catalog.shared_groups()
    hosts = filter(None, map(router.led_here, pool.group_ids if pool else ()))
    for host in hosts:
        shared = host.store
        assert isinstance(shared, SharedStore)
        for numbers in slices([n for n in shared.held if n in shared.awake], _SIZES_PER_ENTRY):
            await pace.spend(_INSTANCE_US * len(numbers))
            with suppress(*_REPEATED):
                if sizes := list(_changed_sizes(router.catalog, shared, numbers)):
                    data = encode_changes(InstanceChanges(sizes=sizes))
                    await wait_at_most(_PROPOSAL_S, host.raft.propose(data))


def _changed_sizes(
    catalog: TopicCatalog, shared: SharedStore, numbers: Iterable[int]
) -> Iterator[InstanceSize]:
    for number in numbers:
        topic = catalog.topic(number) if number in shared.held else None
        if topic and catalog.namespace_quota(namespace := namespace_of(topic.name)):
            size = shared.instance(number).stored_bytes()
            if shared.sizes.of(number) != (namespace if size else "", size):
                yield InstanceSize(number=number, namespace=namespace, stored_bytes=size)
