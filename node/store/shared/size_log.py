"""Writes the sizes of the instances in use to the logs of their shared groups.

Every replica sums the logged sizes by namespace, so checking a storage quota loads no instance.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import StorageError
from node.base.background.timing import wait_at_most
from node.base.work.pace import pause_if_due
from node.base.work.steps import slices
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import namespace_of
from node.store.replica.shared_entries import encode_changes
from node.store.replica.shared_store import SharedStore
from node.v1.shared_pb2 import InstanceChanges, InstanceSize

_SIZES_PER_ENTRY = 128
_PROPOSAL_TIMEOUT_S = 0.5
# After these errors, the sizes still differ from the logged ones, so the next call tries again.
_IGNORED_ERRORS = StorageError, RaftRefused, ProposalLost, ProposalOutcomeUnknown


async def log_instance_sizes(router: PartitionRouter) -> None:
    """Logs the changed sizes in the shared groups led here, for namespaces that have a quota."""
    pool = router.catalog.shared_groups()
    hosts = filter(None, map(router.led_here, pool.group_ids if pool else ()))
    for host in hosts:
        shared = host.store
        assert isinstance(shared, SharedStore)
        in_use = [number for number in shared.cache.held if number in shared.awake]
        for numbers in slices(in_use, _SIZES_PER_ENTRY):
            await pause_if_due()
            with suppress(*_IGNORED_ERRORS):
                if sizes := list(_changed_sizes(router.catalog, shared, numbers)):
                    data = encode_changes(InstanceChanges(sizes=sizes))
                    await wait_at_most(_PROPOSAL_TIMEOUT_S, host.raft.propose(data))


def _changed_sizes(
    catalog: TopicCatalog, shared: SharedStore, numbers: Iterable[int]
) -> Iterator[InstanceSize]:
    for number in numbers:
        topic = catalog.topic(number) if number in shared.cache.held else None
        if topic is None:
            continue
        namespace = namespace_of(topic.name)
        if catalog.namespace_quota(namespace):
            size = shared.instance(number).stored_bytes()
            current = (namespace, size) if size else ("", 0)  # An empty one has no stored figures.
            if shared.sizes.of(number) != current:
                yield InstanceSize(number=number, namespace=namespace, stored_bytes=size)
