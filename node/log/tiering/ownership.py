"""Decides whether this cluster owns its folder in the remote store, and so may write and delete.

A copy of the data directories has the cluster's id and catalog, so the evidence lies elsewhere:

- The catalog lists the *fingerprints* of the owner's directories, which a copy of files changes.
- The owner keeps adding *claims* to the store, each of which it first commits to the catalog. A
  disk snapshot has the same fingerprints, but finds claims that its catalog lacks.

A claim is a file named by an *epoch*, which rises whenever an operator gives ownership, a *serial*
within the epoch, and a random *token*. Every name is new, so the store needs no conditional writes.

The catalog keeps the fingerprints and the latest claims in one object, called the *note*.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from math import inf

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, peer_method
from cluster.controller.commands import CatalogReason, CatalogRefused
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.rpc.fan_out import ask_each
from node.log.tiering import names
from node.log.tiering.agreement import StoreAgreement
from node.log.tiering.names import Claim
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import NODE_KIND, REMOTE_STORE_NOTE, StoredObject
from node.store.objects.store import StoredFile, StoreFailed
from node.store.tiering.remote import UPLOAD_TIMEOUT_S, RemoteStore
from node.v1.objects_pb2 import DataDirectory, RemoteOwner

logger = logging.getLogger(__name__)

RENEW_IDLE_S = 600.0
RENEW_BUSY_S = 30.0
RECHECK_S = 30.0
# The first sweeps of a restored cluster can find later objects before it would write a claim.
_FIRST_RENEWAL_S = 8.0
_TRUSTED_S = 5.0  # For this long, uploads rely on the last check.
_TOKENS_KEPT = 16
_PEER_TIMEOUT_S = 2.0
_CLAIM_TEXT = b"This file tells the owner of the folder from copies of its data directories.\n"
_DIRECTORY = peer_method("tiering.directory", Empty, DataDirectory)

COPIED = "its data directories were copied, restored or salvaged"
RECOVERED = "its controller was recovered by force"
SUPERSEDED = "the store was used by a later state or by another copy of this cluster"
DISPUTED = "two copies of this cluster have been running at the same time"


class NotOwner(Exception):
    """This cluster must leave the store as it is. The message gives the reason."""


@dataclass(eq=False, repr=False)
class StoreOwnership:
    """Checks, renews and takes the ownership of the store.

    Its coroutines raise NotOwner, StoreFailed or ControllerUnavailable.

    `refusal` is the reason for which the last check denied ownership, or an empty string.
    `resumptions` counts how often the cluster has become the owner again.
    """

    cluster: Cluster
    catalog: TopicCatalog
    store: RemoteStore
    agreement: StoreAgreement
    _: KW_ONLY
    fingerprint: str
    grace_ms: int | None

    def __post_init__(self) -> None:
        self.refusal = ""
        self.resumptions = 0
        # An idle owner renews three times per grace period, to notice a running snapshot before
        # that can delete anything.
        self._idle_renewal_s = (
            min(RENEW_IDLE_S, self.grace_ms / 3000) if self.grace_ms else RENEW_IDLE_S
        )
        self._checking = asyncio.Lock()
        self._checked_at = -inf  # the loop time of the last check
        self._checked_facts: tuple[object, ...] = ()  # `_facts` at the last check
        self._owned_epoch: int | None = None  # in which this process has been the owner
        self._changed_revision: int | None = None  # of the note, at this node's last write
        self._renew_at = inf  # the loop time of the next claim, if this node leads the controller
        self.cluster.calls.serve(_DIRECTORY, self._own_directory)

    @property
    def epoch(self) -> int:
        """How often an operator has given ownership."""
        return self._read_note().epoch

    # --- checking --------------------------------------------------------------------------------

    async def require(self) -> None:
        """Checks the ownership with the controller and the store, as a deletion requires."""
        async with self._checking:
            await self.cluster.controller.refresh()
            await self._check()

    async def require_recent(self) -> None:
        """Checks the ownership unless a recent check holds. That suffices for uploads, which go on
        while the controller has no leader."""
        async with self._checking:
            if self.refusal or self._is_outdated(_TRUSTED_S):
                await self._check()

    async def require_no_later(self, unexplained: dict[str, StoredFile]) -> None:
        """Ends the ownership because of objects that this cluster's history cannot have written,
        unless they were stored or on their way when an operator gave the ownership."""
        state = self._read_note()
        accepted_until_s = state.taken_at_s + UPLOAD_TIMEOUT_S if state.epoch else -inf
        for name, file in unexplained.items():
            if file.modified_at_s > accepted_until_s:
                await self._record_later_object(name, state.epoch)
                await self.require()
                return  # An operator has given ownership since the listing.

    async def _record_later_object(self, name: str, epoch: int) -> None:
        def change(state: RemoteOwner) -> None:
            if state.epoch == epoch and not state.later_object:
                state.later_object = name

        await self._update_note(change)

    async def _check(self) -> None:
        if not self.cluster.controller.has_refreshed:
            await self.cluster.controller.refresh()
        facts = self._facts()
        refusal = await self._find_refusal()
        if refusal and refusal != self.refusal:
            logger.error("this cluster does not own its remote store: %s", refusal)
        if not refusal and (self.refusal or self._owned_epoch not in (None, self.epoch)):
            self.resumptions += 1
        self.refusal = refusal
        self._checked_at = _now()
        self._checked_facts = facts
        if refusal:
            raise NotOwner(refusal)
        if self.agreement.is_in_use:
            self._owned_epoch = self.epoch

    async def _find_refusal(self) -> str:
        """Returns why this cluster is not the owner, or an empty string. Copied or recovered
        directories matter only once the store is in use."""
        if later := self._read_note().later_object:
            return f"the object {later} is from a later state of this cluster"
        refusal = await self._check_directories()
        if not refusal and self._is_recovered():
            refusal = RECOVERED
        if refusal and (self.agreement.is_in_use or await self._has_partition_folders()):
            return refusal
        return await self._check_claims()

    def _is_outdated(self, age_s: float) -> bool:
        return self._checked_facts != self._facts() or _now() > self._checked_at + age_s

    def _facts(self) -> tuple[object, ...]:
        """Returns what a check depends on in the catalog, apart from the claims."""
        state = self._read_note()
        own = state.directories.get(self.cluster.node_id)
        is_in_use = self.agreement.is_in_use
        return is_in_use, self._is_recovered(), state.epoch, state.later_object, own

    def _is_recovered(self) -> bool:
        """Returns whether the controller was recovered by force since ownership was taken. The
        nodes that were named as lost may then be the live cluster."""
        note = self._note()
        accepted_ms = max(note.created_at_ms if note else 0, self._read_note().recovered_at_ms)
        return self._recovered_at_ms() > accepted_ms

    def _recovered_at_ms(self) -> int:
        group = self.catalog.group(CONTROLLER_GROUP_ID)
        return group.recovered_at_ms if group else 0

    async def _has_partition_folders(self) -> bool:
        """A salvage may have lost the catalog's note of the first upload."""
        folders = await self.store.folders(names.cluster_folder(self.catalog.cluster_id))
        return any(map(names.group_of, folders))

    # --- directories -----------------------------------------------------------------------------

    async def _check_directories(self) -> str:
        """Returns COPIED or "". The cluster is the original if any member has the directory that
        the note lists for it, so nodes can be replaced. The new directories are then recorded."""
        listed = self._read_note().directories
        own = await self._own_directory(Empty())
        may_record = self.agreement.is_in_use
        if listed.get(self.cluster.node_id) == own or not (may_record or own.is_salvaged):
            return ""
        directories = await self._ask_directories()
        if listed:
            is_original = any(listed.get(node_id) == one for node_id, one in directories.items())
        else:  # An older release has begun to use the store.
            is_original = any(not one.is_salvaged for one in directories.values())
        if is_original and may_record:
            await self._update_note(lambda state: self._record_directories(state, directories))
        return "" if is_original else COPIED

    async def _own_directory(self, _request: Empty) -> DataDirectory:
        is_salvaged = self.cluster.host.salvage_marks.below > 0
        return DataDirectory(fingerprint=self.fingerprint, is_salvaged=is_salvaged)

    async def _ask_directories(self) -> dict[int, DataDirectory]:
        async def ask(node_id: int) -> tuple[int, DataDirectory | None]:
            calls = self.cluster.calls
            return node_id, await calls.try_ask(node_id, _DIRECTORY, Empty(), _PEER_TIMEOUT_S)

        answers = await ask_each([member.node_id for member in self.catalog.members()], ask)
        return {node_id: one for node_id, one in answers if one is not None}

    def _record_directories(
        self, state: RemoteOwner, directories: dict[int, DataDirectory]
    ) -> None:
        for node_id in [one for one in state.directories if self.catalog.member(one) is None]:
            del state.directories[node_id]
        for node_id, directory in directories.items():
            state.directories[node_id].CopyFrom(directory)

    async def note_use(self) -> None:
        """Precedes every Offload. The first one makes this cluster the owner."""
        if self.agreement.is_in_use:
            await self.require_recent()
            return
        directories = await self._ask_directories()
        await self._update_note(lambda state: self._record_directories(state, directories))

    # --- claims ----------------------------------------------------------------------------------

    async def _check_claims(self) -> str:
        files = await self._list_claims()
        if not self._refusal_in(files):
            return ""
        await self.cluster.controller.refresh()  # Another node may just have added a claim.
        refusal = self._refusal_in(files)
        is_taken = any(claim.epoch > self.epoch for claim in names.claims_in(files).values())
        if refusal == SUPERSEDED and self._owned_epoch == self.epoch and not is_taken:
            # Nothing tells which of the two is the original, so the other one must stop too.
            await self.store.put(
                names.dispute_name(self.catalog.cluster_id, self.epoch), _CLAIM_TEXT
            )
            return DISPUTED
        return refusal

    def _refusal_in(self, files: Collection[str]) -> str:
        """Returns why these claim files deny the ownership, or an empty string."""
        state = self._read_note()
        if names.dispute_name(self.catalog.cluster_id, state.epoch) in files:
            return DISPUTED
        # The note keeps only the latest tokens, so older claims cannot be judged.
        last_forgotten = state.epoch, state.serial - len(state.tokens)
        for claim in names.claims_in(files).values():
            if (claim.epoch, claim.serial) > last_forgotten and claim.token not in state.tokens:
                return SUPERSEDED
        return ""

    async def _list_claims(self) -> dict[str, StoredFile]:
        return await self.store.files(names.claims_folder(self.catalog.cluster_id))

    def note_change(self) -> None:
        """Follows a write to the store. The next claim outdates all snapshots from before it."""
        if (note := self._note()) is not None:
            self._changed_revision = note.revision

    def controller_changed(self) -> None:
        self._renew_at = _now() + _FIRST_RENEWAL_S

    @property
    def has_work(self) -> bool:
        """Whether a check or a new claim is due."""
        return self._is_outdated(RECHECK_S if self.refusal else inf) or self._is_renewal_due()

    async def maintain(self) -> None:
        """Checks the ownership, and adds a claim if one is due. It does not raise NotOwner."""
        with suppress(NotOwner):
            await self.require()
            if self._is_renewal_due():
                await self._renew()

    def _is_renewal_due(self) -> bool:
        """A node that has written since the note last changed renews when the note is RENEW_BUSY_S
        old. Otherwise only the controller's leader renews, at `_renew_at`.

        The first claim does not wait, because nothing else stops a copy that has no note yet."""
        note = self._note()
        if self.refusal or note is None:
            return False
        age_s = abs(self.cluster.time.now_ms() - note.modified_at_ms) / 1000
        has_written = self._changed_revision == note.revision
        if has_written and (age_s >= RENEW_BUSY_S or not self._read_note().serial):
            return True
        leader = self.cluster.leader_of(CONTROLLER_GROUP_ID)
        return leader is not None and leader[0] == self.cluster.node_id and _now() >= self._renew_at

    async def _renew(self) -> None:
        """Commits a new claim to the catalog, writes it to the store, and deletes old claims."""
        await self.agreement.check_own()
        token = self._new_token()

        def change(state: RemoteOwner) -> None:
            state.serial += 1
            state.tokens[:] = [*state.tokens, token][-_TOKENS_KEPT:]

        state = await self._update_note(change)
        try:
            await self._put_claim(Claim(state.epoch, state.serial, token))
        except StoreFailed:
            self.note_change()
            raise
        self._renew_at = _now() + max(self._idle_renewal_s, _FIRST_RENEWAL_S)
        # The previous claim stays, or a listing that runs meanwhile could miss both.
        for name, claim in names.claims_in(await self._list_claims()).items():
            is_old = (claim.epoch, claim.serial) < (state.epoch, state.serial - 1)
            if is_old and not self._refusal_in([name]):
                await self.store.delete(name)

    async def take(self) -> bool:
        """Makes this cluster the owner, and returns False if it already was. The claim comes
        first here, so that an interruption leaves no owner instead of two."""
        with suppress(NotOwner):
            await self.require()
            return False
        await self.agreement.require_marker()
        epochs = [claim.epoch for claim in names.claims_in(await self._list_claims()).values()]
        claim = Claim(max([self.epoch, *epochs]) + 1, 1, self._new_token())
        name = await self._put_claim(claim)
        if (stored := (await self._list_claims()).get(name)) is None:
            raise StoreFailed(f"{self.store.location} does not list {name} after storing it")
        owner = RemoteOwner(
            epoch=claim.epoch,
            serial=claim.serial,
            tokens=[claim.token],
            directories=await self._ask_directories(),
            recovered_at_ms=self._recovered_at_ms(),
            taken_at_s=stored.modified_at_s,
        )
        await self._update_note(lambda state: state.CopyFrom(owner))
        await self.require()
        return True

    async def _put_claim(self, claim: Claim) -> str:
        name = names.claim_name(self.catalog.cluster_id, claim)
        await self.store.put(name, _CLAIM_TEXT)
        return name

    def _new_token(self) -> int:
        return self.cluster.platform.random.randrange(2, 1 << 63)

    # --- the catalog's note ----------------------------------------------------------------------

    def _note(self) -> StoredObject | None:
        return self.catalog.object_by_name(NODE_KIND, REMOTE_STORE_NOTE)

    def _read_note(self) -> RemoteOwner:
        note = self._note()
        return RemoteOwner.FromString(note.value if note else b"")

    async def _update_note(self, change: Callable[[RemoteOwner], None]) -> RemoteOwner:
        """Applies `change` again after each lost race, and returns what it has stored."""
        while True:
            note = self._note()
            state = self._read_note()
            if note is None:
                state.recovered_at_ms = self._recovered_at_ms()  # It precedes the store's use.
            change(state)
            if note is not None and state == self._read_note():
                return state
            value = state.SerializeToString(deterministic=True)
            put = PutObject.over(note, NODE_KIND, REMOTE_STORE_NOTE, value, self._new_token())
            reply = await self.cluster.controller.propose(put)
            if not isinstance(reply, CatalogRefused):
                return state
            if reply.reason != CatalogReason.STALE:
                raise StoreFailed(f"the catalog cannot note the store's owner: {reply.message}")


def _now() -> float:
    return asyncio.get_running_loop().time()
