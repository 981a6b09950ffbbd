"""Finds out which node holds a transient queue, from the catalog or from a reply address.

A *transient* queue lives in one node's memory, where a random *token* identifies it. It is either
an exclusive queue, which has a catalog object, or a reply *mailbox*, whose address holds the node's
id and the token.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from cluster.interfaces import StorageError
from node.store.metadata.objects.model import QUEUE_KIND, StoredObject
from node.store.metadata.policies.matching import Subject
from node.store.metadata.policies.scope import Provenance
from node.store.metadata.policies.subjects import named_subject, queue_kind
from node.store.metadata.topics.tables import TopicTables
from node.v1.transient_pb2 import TransientQueueDefinition
from quorumq.v1.queues_pb2 import QueueConfig

REPLY_PREFIX = "amq.rabbitmq.reply-to."
TEMPORARY_SCHEMES = ("temp-queue://", "temp-topic://")  # of ActiveMQ's temporary destinations

# The lengths differ, so that no reply address can name an exclusive queue.
_QUEUE_TOKEN_BYTES = 12
_REPLY_TOKEN_BYTES = 16
_REPLY_ADDRESS = re.compile(re.escape(REPLY_PREFIX) + r"([0-9]{1,10})\.([0-9a-f]{32})")


@dataclass(frozen=True, slots=True, kw_only=True)
class TransientTarget:
    """Addresses a transient queue from any node. A reply mailbox has no catalog object."""

    name: str  # as clients know it
    key: str  # the escaped name with its namespace, or a mailbox's address
    node_id: int
    token: bytes
    revision: int = 0  # of the catalog object
    claimant: bytes = b""  # identifies a client across failovers; see QueueOwner
    dead_letters_refused: bool = False  # The messages that it refuses become dead letters.

    @property
    def storage_id(self) -> str:
        """Returns the counterpart of a replicated queue's topic id."""
        return self.token.hex()

    @property
    def is_mailbox(self) -> bool:
        return len(self.token) == _REPLY_TOKEN_BYTES

    @property
    def is_temporary(self) -> bool:
        """Returns whether it is a temporary destination. An AMQP client may choose such a name
        too, but has no claimant."""
        return bool(self.claimant) and self.name.startswith(TEMPORARY_SCHEMES)

    def subject(self, catalog: TopicTables, declared: QueueConfig) -> Subject | None:
        """Returns what policies are matched against. None exempts reply mailboxes, and ActiveMQ's
        temporary destinations and client ids."""
        if self.is_mailbox or self.claimant:
            return None
        subject = named_subject(self.key, queue_kind(declared), self.name)
        if (row := catalog.objects.get((QUEUE_KIND, self.key))) is None:
            return subject
        return subject._replace(provenance=Provenance(created_at_ms=row.created_at_ms))


def new_token() -> bytes:
    return secrets.token_bytes(_QUEUE_TOKEN_BYTES)


def new_reply_target(node_id: int) -> TransientTarget:
    token = secrets.token_bytes(_REPLY_TOKEN_BYTES)
    address = f"{REPLY_PREFIX}{node_id}.{token.hex()}"
    return TransientTarget(name=address, key=address, node_id=node_id, token=token)


def reply_target(address: str) -> TransientTarget | None:
    """Returns the mailbox that a well-formed reply address names, whether it exists or not."""
    if (match := _REPLY_ADDRESS.fullmatch(address)) is None:
        return None
    return TransientTarget(
        name=address, key=address, node_id=int(match[1]), token=bytes.fromhex(match[2])
    )


class TransientDirectory:
    """Reads the objects of kind `queue` that have no topic, and parses each of them once."""

    def __init__(self, catalog: TopicTables) -> None:
        self._catalog = catalog
        self._targets: dict[str, TransientTarget] = {}
        self._listed: Sequence[TransientTarget] = ()
        self._listed_version = 0

    def get(self, key: str) -> TransientTarget | None:
        row = self._catalog.objects.get((QUEUE_KIND, key))
        return None if row is None or row.topic_id else self._target(row)

    def has(self, target: TransientTarget) -> bool:
        """Returns whether the catalog has this very queue, and not a later one of its name."""
        try:
            current = self.get(target.key)
        except StorageError:  # Exclusive queues are in memory, so only a miss reads the disk.
            return False
        return current is not None and current.token == target.token

    def all(self) -> Sequence[TransientTarget]:
        """Returns the queues in order of creation, and forgets those that were deleted."""
        if self._listed_version != self._catalog.edits:
            self._listed_version = self._catalog.edits
            rows = self._catalog.objects_of_topic("")
            self._listed = [self._target(row) for row in rows if row.kind == QUEUE_KIND]
            self._targets = {target.key: target for target in self._listed}
        return self._listed

    def _target(self, row: StoredObject) -> TransientTarget:
        target = self._targets.get(row.name)
        if target is None or target.revision != row.revision:
            try:
                definition = TransientQueueDefinition.FromString(row.value)
            except DecodeError:  # Only a restore can store an unchecked value. No node owns it.
                definition = TransientQueueDefinition()
            target = self._targets[row.name] = TransientTarget(
                name=definition.name,
                key=row.name,
                node_id=definition.node_id,
                token=definition.token,
                revision=row.revision,
                claimant=definition.claimant,
                dead_letters_refused=definition.dead_letters_refused,
            )
        return target
