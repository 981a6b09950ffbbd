"""Defines the catalog commands on objects. Each is refused as STALE if its proposer had an outdated
view, and each may be repeated."""

from __future__ import annotations

from dataclasses import replace

from cluster.controller.commands import CatalogCommand, CatalogReply
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.topics.commands import (
    AlterSubscription,
    AlterTopic,
    CreateSubscription,
    CreateTopic,
)


class PutObject(CatalogCommand):
    """Stores an object whose current revision is `revision`, where 0 means that there is none.

    A random `request_id` distinguishes a repeat from another caller's write of the same value.
    """

    kind: str
    name: str
    value: bytes
    revision: int
    topic_id: str = ""
    subscription_id: str = ""
    request_id: int

    @classmethod
    def over(
        cls, old: StoredObject | None, kind: str, name: str, value: bytes, request_id: int
    ) -> PutObject:
        """Returns the command that creates an object without a topic, or gives `old` this value."""
        put = cls(kind=kind, name=name, value=value, revision=0, request_id=request_id)
        if old is None:
            return put
        return replace(
            put, revision=old.revision, topic_id=old.topic_id, subscription_id=old.subscription_id
        )


class DeleteObject(CatalogCommand):
    """Deletes an object of this revision. Deleting a missing object succeeds."""

    kind: str
    name: str
    revision: int


class DeclareQueue(CatalogCommand):
    """Creates a queue's object, together with its topic and subscription, or changes nothing.

    The topic is created if `put` has no topic id, and the subscription likewise.
    """

    put: PutObject
    topic: CreateTopic
    subscription: CreateSubscription


class ChangeQueue(CatalogCommand):
    """Applies all three changes or none."""

    put: PutObject
    topic: AlterTopic
    subscription: AlterSubscription


class ImportObjects(CatalogCommand):
    """Adds the objects of a backup under new numbers and revisions, and replaces none."""

    objects: tuple[StoredObject, ...]


class ObjectStored(CatalogReply):
    row: StoredObject
