"""Claims the disk space for moving a shared topic to a Raft group of its own.

A move cannot go back, and its topic has no leader until most replicas have copied it. The nodes
therefore claim the space before the move begins, and hold it until their copies take it over.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress

from cluster.api import Claim, Cluster, NotEnoughSpace, PeerError, Purpose, peer_method
from cluster.controller.model import CatalogGroup
from cluster.interfaces import CorruptRow
from node.base.background.timing import SLOW_RETRY_S
from node.base.rpc.errors import RequestRefused
from node.store.metadata.shared.moving import staying_voters
from node.store.metadata.topics.model import Topic
from node.store.replica.instance import BATCH_OVERHEAD_BYTES
from node.store.replica.local import LocalReplicas
from node.store.replica.shared_store import SharedStore
from node.v1.shared_pb2 import MoveSpaceRequest, MoveSpaceResponse

_CLAIM = peer_method("move.claim", MoveSpaceRequest, MoveSpaceResponse)
_TIMEOUT_S = 2.0
_HOLD_S = 30.0  # A move that has not begun by then loses its claim.
UNCLAIMED_BYTES_MAX = 1 << 20  # A topic of this size can move even on a full disk.


async def claim_move_space(cluster: Cluster, topic: Topic, host: CatalogGroup) -> None:
    """Claims space on the nodes of the topic's shared group, `host`. Raises RequestRefused if
    those that lack it leave no majority. A minority catches up after the move."""
    leader_id, _ = cluster.leader_of(host.group_id) or (0, 0)
    # The leader is asked first, because a follower may not have the whole backlog yet.
    node_ids = sorted(map(host.node_of, staying_voters(host)), key=lambda one: one != leader_id)
    request = MoveSpaceRequest(group_id=host.group_id, number=topic.number)
    willing: list[int] = []
    refusals: list[str] = []
    for node_id in filter(cluster.is_alive, node_ids):
        # A node that does not answer tries the copy in any case.
        response = await cluster.calls.try_ask(node_id, _CLAIM, request, _TIMEOUT_S)
        response = response or MoveSpaceResponse()
        request.size_bytes = request.size_bytes or response.size_bytes
        if response.refusal:
            refusals.append(f"on node {cluster.catalog.machine_of(node_id)} {response.refusal}")
        else:
            willing.append(node_id)
    if not refusals or 2 * len(willing) > len(node_ids):
        return
    request.releases = True
    for node_id in willing:
        await cluster.calls.try_ask(node_id, _CLAIM, request, _TIMEOUT_S)
    text = f"{topic.name} cannot be copied to a Raft group of its own: {'; '.join(refusals)}"
    raise RequestRefused("DISK_FULL", text, retriable=False)


class MoveSpace:
    """Holds this node's claims, by topic number."""

    def __init__(self, cluster: Cluster, replicas: LocalReplicas) -> None:
        self._account = cluster.space
        self._replicas = replicas
        self._held: dict[int, ExitStack] = {}
        self._saved = ExitStack()  # for whichever waiting copy fits first
        cluster.calls.serve(_CLAIM, self._serve)

    async def _serve(self, request: MoveSpaceRequest) -> MoveSpaceResponse:
        number = request.number
        self._release(number)
        host = self._replicas.of_raft_group(request.group_id)
        if request.releases or host is None or not isinstance(host.store, SharedStore):
            return MoveSpaceResponse()
        if number in host.store.sealed:
            return MoveSpaceResponse()  # The request is late, and the copy claims for itself.
        held = ExitStack()
        try:
            size = request.size_bytes or self._copy_bytes(host.store, number)
            held.enter_context(self._claim(size, Purpose.MOVE))
        except NotEnoughSpace as error:
            return MoveSpaceResponse(size_bytes=size, refusal=str(error))
        except CorruptRow as error:
            raise PeerError("CORRUPT", str(error)) from error
        expiry = asyncio.get_running_loop().call_later(_HOLD_S, self._release, number)
        held.callback(expiry.cancel)
        self._held[number] = held
        return MoveSpaceResponse(size_bytes=size)

    def for_copy(self, shared: SharedStore, number: int) -> AbstractContextManager[Claim | None]:
        """Claims the space of a sealed instance, unless it is small. Its topic has no leader now,
        so the copy is as urgent as a catch-up. Raises NotEnoughSpace or CorruptRow."""
        self._release(number)
        self._saved.close()
        return self._claim(self._copy_bytes(shared, number), Purpose.CATCH_UP)

    async def await_space(self) -> None:
        """Pauses a copy that does not fit, as after a restart, which loses its claim. New records
        must not take the space that is there meanwhile, or the copy would never fit."""
        with suppress(NotEnoughSpace):
            self._saved.enter_context(self._claim(self._account.savable_bytes(), Purpose.CATCH_UP))
        with self._saved:
            await asyncio.sleep(SLOW_RETRY_S)

    @property
    def is_exhausted(self) -> bool:
        """Whether the disk has filled in spite of the claims."""
        return self._account.spare_bytes(Purpose.CATCH_UP) + self._account.incoming_bytes() < 0

    def _claim(self, size: int, purpose: Purpose) -> AbstractContextManager[Claim | None]:
        if size <= UNCLAIMED_BYTES_MAX:
            return nullcontext()
        return self._account.claim(size, purpose)

    def _release(self, number: int) -> None:
        if (held := self._held.pop(number, None)) is not None:
            held.close()

    def _copy_bytes(self, shared: SharedStore, number: int) -> int:
        if not shared.cache.exists(number):
            return 0
        store = shared.cache.load(number)
        batches = min(store.machine.count_records(), store.machine.applied_index)
        size = store.stored_bytes() + batches * BATCH_OVERHEAD_BYTES
        return min(size, self._account.used_bytes())  # The engine compresses small batches.
