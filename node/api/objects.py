"""Defines the calls with which protocol adapters keep their own state in the catalog."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from node.api.admission import AS_REFUSALS, Admission
from node.api.changes import admitted_change, require
from node.api.context import RequestContext
from node.auth.permissions import Action, Permission
from node.metadata.objects.access import ObjectStore
from node.metadata.objects.commands import PutObject
from node.metadata.objects.model import (
    GROUP_KIND,
    NODE_KIND,
    OBJECT_BYTES_MAX,
    QUEUE_KIND,
    StoredObject,
    is_object_kind,
)
from node.metadata.partition_router import full_name
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused, bad_request
from node.v1.objects_pb2 import AuditedObject


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogEntry:
    """Describes one revision of a catalog object. `topic` and `subscription` may be empty."""

    kind: str
    name: str
    value: bytes
    revision: int
    topic: str
    subscription: str
    created_at_ms: int
    modified_at_ms: int


class ObjectApi:
    """Names objects like topics; `node.api.names.escape` makes other names fit.

    Reading an object needs any right on its topic, and writing it needs `admin`. The name counts
    as a topic too for writers, so that nobody can take another principal's names, and for readers
    of an object without a topic.
    """

    def __init__(self, store: ObjectStore, admission: Admission) -> None:
        self._store = store
        self._catalog = store.catalog
        self._admission = admission

    async def get(
        self, kind: str, name: str, context: RequestContext, *, fresh: bool = False
    ) -> CatalogEntry | None:
        """Asks the controller only if `fresh` is set or this node does not know the object."""
        with AS_REFUSALS, await self._admission.admit("GetObject", context) as ticket:
            name = _checked_name(kind, name, context)
            await self._admission.authorize(ticket, name, lambda *_: self._read_rights(kind, name))
            row = await self._store.get(kind, name, Deadline.of(context), fresh=fresh)
            require(context, self._read_rights(kind, name))
            return None if row is None else self._entry(row)

    async def list(
        self, kind: str, context: RequestContext, *, prefix: str = "", topic: str = ""
    ) -> Sequence[CatalogEntry]:
        """Returns the visible objects of the caller's namespace by name, or only those of one
        topic. `prefix` applies to the name without its namespace."""
        with AS_REFUSALS, await self._admission.admit("ListObjects", context):
            _check_kind(kind)
            await self._store.refresh(Deadline.of(context))
            prefix, topic = f"{context.namespace}/{prefix}", context.qualify(topic)
            rows = (row for row in self._catalog.objects_of(kind) if row.name.startswith(prefix))
            entries = [
                entry
                for entry in map(self._entry, rows)
                if topic in ("", entry.topic) and context.has(_describe(entry))
            ]
            return sorted(entries, key=lambda entry: entry.name)

    async def put(
        self,
        kind: str,
        name: str,
        value: bytes,
        context: RequestContext,
        *,
        revision: int | None = None,
        topic: str = "",
        subscription: str = "",
    ) -> CatalogEntry:
        """Stores an object, which is deleted with its `topic` or `subscription` if it has one.

        Unless `revision` is None, it must be the current one, or 0 if there is no such object.
        Otherwise the call raises RequestRefused OPERATION_CONFLICT.
        """
        name, topic = _checked_name(kind, name, context), context.qualify(topic)
        if len(value) > OBJECT_BYTES_MAX:
            raise bad_request("value", f"has more than {OBJECT_BYTES_MAX} bytes")
        needs = partial(self._write_rights, kind, name, topic)

        def make(request_id: int) -> PutObject:
            require(context, needs())
            old = self._expected(kind, name, revision)
            topic_id, subscription_id = self._owner_ids(topic, subscription)
            return PutObject(
                kind=kind,
                name=name,
                value=value,
                revision=0 if old is None else old.revision,
                topic_id=topic_id,
                subscription_id=subscription_id,
                request_id=request_id,
            )

        row = await admitted_change(
            self._admission,
            "PutObject",
            context,
            audited=AuditedObject(kind=kind, name=name, topic=topic, subscription=subscription),
            needs=needs,
            run=lambda: self._store.write(make, Deadline.of(context)),
        )
        assert row is not None, "`make` always returns a command"
        return self._entry(row)

    async def delete(
        self, kind: str, name: str, context: RequestContext, *, revision: int | None = None
    ) -> bool:
        """Returns False if there was no such object. `revision` is checked as in `put`."""
        name = _checked_name(kind, name, context)
        needs = partial(self._write_rights, kind, name, "")

        def find() -> StoredObject | None:
            require(context, needs())
            return self._catalog.object_by_name(kind, name) and self._expected(kind, name, revision)

        return await admitted_change(
            self._admission,
            "DeleteObject",
            context,
            audited=AuditedObject(kind=kind, name=name),
            needs=needs,
            run=lambda: self._store.delete(find, Deadline.of(context)),
        )

    def _expected(self, kind: str, name: str, revision: int | None) -> StoredObject | None:
        row = self._catalog.object_by_name(kind, name)
        current = 0 if row is None else row.revision
        if revision not in (None, current):
            text = f"{kind} {name} is at revision {current}, not {revision}"
            raise RequestRefused("OPERATION_CONFLICT", text)
        return row

    def _owner_ids(self, topic_name: str, subscription: str) -> tuple[str, str]:
        if not topic_name:
            if subscription:
                raise bad_request("topic", "is required with a subscription")
            return "", ""
        if (topic := self._catalog.topic_by_name(full_name(topic_name))) is None:
            raise RequestRefused("TOPIC_NOT_FOUND", f"there is no topic {topic_name}")
        if not subscription:
            return topic.topic_id, ""
        if (row := self._catalog.subscription_by_name(topic.number, subscription)) is None:
            text = f"{topic_name} has no subscription {subscription}"
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return topic.topic_id, row.subscription_id

    def _read_rights(self, kind: str, name: str) -> Iterator[Permission]:
        row = self._catalog.object_by_name(kind, name)
        missing = Permission(Action.DESCRIBE, name, via_subscription=True)
        yield missing if row is None else _describe(self._entry(row))

    def _write_rights(self, kind: str, name: str, new_topic: str) -> Iterator[Permission]:
        row = self._catalog.object_by_name(kind, name)
        for topic in (name, new_topic, self._entry(row).topic if row else ""):
            if topic:
                yield Permission(Action.ADMIN, topic)

    def _entry(self, row: StoredObject) -> CatalogEntry:
        topic = self._catalog.topic_by_id(row.topic_id)
        subscription = self._catalog.subscription_by_id(row.subscription_id)
        return CatalogEntry(
            kind=row.kind,
            name=row.name,
            value=row.value,
            revision=row.revision,
            topic=topic.name if topic else "",
            subscription=subscription.name if subscription else "",
            created_at_ms=row.created_at_ms,
            modified_at_ms=row.modified_at_ms,
        )


def _describe(entry: CatalogEntry) -> Permission:
    if entry.subscription:
        return Permission(Action.DESCRIBE, entry.topic, entry.subscription)
    return Permission(Action.DESCRIBE, entry.topic or entry.name, via_subscription=True)


def _checked_name(kind: str, name: str, context: RequestContext) -> str:
    _check_kind(kind)
    return full_name(context.qualify(name))


def _check_kind(kind: str) -> None:
    if not is_object_kind(kind):
        raise bad_request("kind", "must have 1 to 64 characters of a-z0-9._-")
    if kind in (QUEUE_KIND, NODE_KIND, GROUP_KIND):
        raise bad_request("kind", f"{kind} is reserved for the broker")
