"""Finds out which node holds a transient queue, from the catalog or from a reply address.

A *transient* queue lives in one node's memory, where a random *token* identifies it. It is either
an exclusive queue, which has a catalog object, or a reply *mailbox*, whose address holds the node's
id and the token. A young temporary destination has no object yet, and is known from its node's
*announcement* (announcements.py).
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Sequence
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

    @classmethod
    def of_definition(
        cls, key: str, definition: TransientQueueDefinition, *, revision: int
    ) -> TransientTarget:
        return cls(
            name=definition.name,
            key=key,
            node_id=definition.node_id,
            token=definition.token,
            revision=revision,
            claimant=definition.claimant,
            dead_letters_refused=definition.dead_letters_refused,
        )

    def definition(self) -> TransientQueueDefinition:
        """Returns the value of its catalog object, without the queue's settings."""
        return TransientQueueDefinition(
            name=self.name,
            node_id=self.node_id,
            token=self.token,
            claimant=self.claimant,
            dead_letters_refused=self.dead_letters_refused,
        )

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
    """Reads the objects of kind `queue` that have no topic, and parses each of them once.

    It also holds the announced queues, which count only while their key has no object.
    """

    def __init__(self, catalog: TopicTables) -> None:
        self._catalog = catalog
        self._targets: dict[str, TransientTarget] = {}
        self._listed: Sequence[TransientTarget] = ()
        self._listed_version = 0
        self._announced: dict[str, TransientTarget] = {}
        self._watchers: list[Callable[[], None]] = []
        self.announcement_changes = 0

    def get(self, key: str) -> TransientTarget | None:
        row = self._catalog.objects.get((QUEUE_KIND, key))
        if row is None:
            return self._announced.get(key)
        return None if row.topic_id else self._target(row)

    def has(self, target: TransientTarget) -> bool:
        """Returns whether this very queue exists, and not a later one of its name."""
        return self._current(target) is not None

    def is_recorded(self, target: TransientTarget) -> bool:
        """Returns whether this very queue has an object in the catalog."""
        current = self._current(target)
        return current is not None and current.revision > 0

    def all(self) -> Sequence[TransientTarget]:
        recorded = self.recorded()
        if not self._announced:
            return recorded
        return [*recorded, *(one for one in self.announced() if one.key not in self._targets)]

    def recorded(self) -> Sequence[TransientTarget]:
        """Returns the queues that have objects in order of creation, and forgets deleted ones."""
        if self._listed_version != self._catalog.edits:
            self._listed_version = self._catalog.edits
            rows = self._catalog.objects_of_topic("")
            self._listed = [self._target(row) for row in rows if row.kind == QUEUE_KIND]
            self._targets = {target.key: target for target in self._listed}
        return self._listed

    def announced(self) -> list[TransientTarget]:
        return list(self._announced.values())

    def is_announced(self, target: TransientTarget) -> bool:
        announced = self._announced.get(target.key)
        return announced is not None and announced.token == target.token

    def add_announced(self, target: TransientTarget) -> None:
        self._announced[target.key] = target
        self._announcements_changed()

    def drop_announced(self, target: TransientTarget) -> None:
        if self.is_announced(target):
            del self._announced[target.key]
            self._announcements_changed()

    def watch_announcements(self, changed: Callable[[], None]) -> None:
        self._watchers.append(changed)

    def _announcements_changed(self) -> None:
        self.announcement_changes += 1
        for changed in self._watchers:
            changed()

    def _current(self, target: TransientTarget) -> TransientTarget | None:
        try:
            current = self.get(target.key)
        except StorageError:  # Exclusive queues are in memory, so only a miss reads the disk.
            return None
        return current if current is not None and current.token == target.token else None

    def _target(self, row: StoredObject) -> TransientTarget:
        target = self._targets.get(row.name)
        if target is None or target.revision != row.revision:
            try:
                definition = TransientQueueDefinition.FromString(row.value)
            except DecodeError:  # Only a restore can store an unchecked value. No node owns it.
                definition = TransientQueueDefinition()
            target = TransientTarget.of_definition(row.name, definition, revision=row.revision)
            self._targets[row.name] = target
        return target
