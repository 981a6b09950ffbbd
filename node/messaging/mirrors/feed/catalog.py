"""Serves the catalog to standbys, and keeps an outgoing mirror for each of them.

A *standby* is a cluster that mirrors this one. It first *attaches*, which creates the outgoing
mirror. Each of its reads then asks for any of three things: the rows that have changed since a
count of changes, the next rows of a listing of the whole catalog, and the rows of keys that it
wants verified. A key without a row tells it to remove its copy.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import Any

from cluster.controller.commands import Done
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.work.pace import pause_if_due
from node.messaging.mirrors.context import MirrorContext
from node.store.metadata import kinds
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import shown
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.commands import PutMirror
from node.store.metadata.mirrors.model import OUTGOING_PHASES, MirrorPhase, StoredMirror
from node.store.metadata.mirrors.selection import Selection, selection_of
from node.store.metadata.objects import model as objects
from node.store.metadata.objects.group_records import record_of
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.objects.schedule_sessions import awaited_session
from node.store.metadata.partition_router import client_endpoint
from node.store.metadata.policies.patterns import check_new_pattern
from node.store.metadata.routing.model import StoredExchange
from node.store.metadata.topics.model import NamedProducer, Subscription, Topic, is_short_name
from node.v1 import mirror_feed_pb2 as pb
from quorumq.v1.mirrors_pb2 import MirrorConfig

KEYS_MAX = 200  # of each kind in one request or response
_RESPONSE_BYTES = 2 << 20  # A response ends with the row that takes it beyond this.
_WAIT_S_MAX = 30.0
# The listing has the topics with their rows, and then the other tables.
_TABLES = [kind.row_type for kind in kinds.KINDS if kind is not kinds.SUBSCRIPTION]
_TOPIC_TABLE = 0
# The parts of a topic, in the order of the listing.
_TOPIC_PART = 0
_SUBSCRIPTIONS_PART = 1
_OBJECTS_PART = 2
# The fields of ScanPosition: table, row number, part, and the number within that part. Only topics
# have parts, so the last two are 0 in the other tables.
_Position = tuple[int, int, int, int]


def checked_selection(config: MirrorConfig) -> Selection:
    """Returns the rows that a mirror's config selects. Raises RequestRefused for a bad pattern."""
    try:
        return selection_of(config.SerializeToString(deterministic=True))
    except ValueError as error:
        raise bad_request("config.pattern", str(error)) from None


def check_new_selection(config: MirrorConfig) -> None:
    """Raises RequestRefused for a bad pattern, even one that a stored mirror may keep."""
    try:
        check_new_pattern(config.pattern)
    except ValueError as error:
        raise bad_request("config.pattern", str(error)) from None


async def attached_selection(context: MirrorContext, name: str) -> Selection:
    """Returns what an outgoing mirror copies. Raises RequestRefused."""
    if name not in context.catalog.mirror_by_name:
        await context.access.current(Deadline(HOLD_S))
    row = context.catalog.mirror_by_name.get(name)
    if row is None or row.phase not in OUTGOING_PHASES:
        raise RequestRefused("MIRROR_NOT_FOUND", f"there is no outgoing mirror {name[:200]}")
    return selection_of(row.config)


class CatalogFeed:
    """Works on any node, and keeps nothing between two calls."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._catalog = context.catalog

    async def attach(self, request: pb.AttachRequest, call: Call) -> pb.AttachResponse:
        """Creates, changes or deletes the outgoing mirror. With `hands_over`, its topics become
        read-only here."""
        catalog = self._catalog
        deadline = Deadline.of(call)
        checked_selection(request.config)
        if not is_short_name(request.name):
            raise bad_request("name", "must have 1 to 200 characters of A-Za-z0-9._-")
        await self._context.access.current(deadline)
        own_id = shown(catalog.cluster_id)  # The real one is a secret.
        if request.source_cluster_id not in (own_id, catalog.cluster_id):
            text = f"the address leads to cluster {own_id}, which is not the source"
            raise RequestRefused("OPERATION_CONFLICT", text)
        if (row := self._outgoing_after(request)) is not None:
            if row.number:  # Only a stored mirror has a number.
                await self._context.change(row)
            else:
                check_new_selection(request.config)
                await self._context.access.submit(lambda: self._creation(row), Done, deadline)
        if request.hands_over:
            for finish in self._context.handed_over:
                await finish(deadline)
        return pb.AttachResponse(cluster_id=own_id, catalog_version=catalog.version)

    def _creation(self, row: StoredMirror) -> PutMirror:
        if row.name in self._catalog.mirror_by_name:
            raise RequestRefused("OPERATION_CONFLICT", "it has changed meanwhile", retriable=True)
        return PutMirror(mirror=row)

    def _outgoing_after(self, request: pb.AttachRequest) -> StoredMirror | None:
        """Returns the outgoing mirror as the request changes it, or None for no change."""
        old = self._catalog.mirror_by_name.get(request.name)
        phase = MirrorPhase.HANDED_OVER if request.hands_over else MirrorPhase.OUTGOING
        if old is None:
            new = StoredMirror(
                name=request.name,
                phase=phase,
                config=request.config.SerializeToString(deterministic=True),
                peer_cluster_id=request.standby_cluster_id,
                peer_revision=request.revision,
            )
            return None if request.detaches else new
        if old.phase not in OUTGOING_PHASES or old.peer_cluster_id != request.standby_cluster_id:
            raise RequestRefused("OPERATION_CONFLICT", f"the source has another mirror {old.name}")
        if request.detaches:
            is_kept = old.phase is MirrorPhase.HANDED_OVER
            return None if is_kept else replace(old, phase=MirrorPhase.DELETING)
        if request.revision < old.peer_revision:
            raise RequestRefused("OPERATION_CONFLICT", "the standby has changed the mirror since")
        new = replace(old, phase=phase, peer_revision=request.revision)
        return None if new == old else new

    async def read_catalog(
        self, request: pb.ReadCatalogRequest, call: Call
    ) -> pb.ReadCatalogResponse:
        catalog = self._catalog
        deadline = Deadline.of(call)
        if len(request.keys) > KEYS_MAX:
            raise bad_request("keys", f"at most {KEYS_MAX} are allowed")
        arrived_at_ms = self._context.cluster.time.date_ms()
        await self._context.access.current(deadline)
        await self._context.until(
            lambda: catalog.mirror_counters.changes != request.after_changes,
            min(request.wait_ms / 1000, _WAIT_S_MAX, deadline.left_s()),
        )
        if request.name:
            selection = await attached_selection(self._context, request.name)
        else:
            check_new_selection(request.config)
            selection = checked_selection(request.config)
        endpoints = map(client_endpoint, map(self._context.cluster.advertised, catalog.machines()))
        response = pb.ReadCatalogResponse(
            cluster_id=catalog.cluster_id,
            machine_version=catalog.counters.machine_version,
            endpoints=filter(None, endpoints),
            next_producer_id=catalog.numbers.next_producer_id,
            changes=catalog.mirror_counters.changes,
            time_ms=arrived_at_ms,
        )
        rows = SelectedRows(catalog, selection, response)
        if request.HasField("after_changes"):
            await self._add_changed(request.after_changes, rows, response)
        await rows.verify(request.keys)
        if request.HasField("scan_after"):
            await self._add_listed(request.scan_after, rows, response)
        # The rows may be newer than the version read above, and an older standby must refuse them.
        response.machine_version = catalog.counters.machine_version
        return response

    async def _add_changed(
        self, after: int, rows: SelectedRows, response: pb.ReadCatalogResponse
    ) -> None:
        """Adds the rows that have changed after the catalog's change number `after`."""
        if (changed := self._catalog.changed_keys(after, KEYS_MAX)) is None:
            response.lacks_changes = True
            return
        end = after + await rows.add_some(changed, reports_absence=True)
        response.has_more = end < response.changes
        response.changes = end

    async def _add_listed(
        self, at: pb.ScanPosition, rows: SelectedRows, response: pb.ReadCatalogResponse
    ) -> None:
        """Adds the next rows of the listing, and sets `scan_after` unless they are its last."""
        scanned = list(islice(self._scan((at.table, at.number, at.part, at.part_number)), KEYS_MAX))
        listed = filter(None, (keys.key_of(row) for _, row in scanned))
        count = await rows.add_some(listed, reports_absence=False)
        if count == KEYS_MAX or count < len(scanned):
            last_position, _ = scanned[count - 1]
            at = response.scan_after
            at.table, at.number, at.part, at.part_number = last_position

    def _scan(self, after: _Position) -> Iterator[tuple[_Position, object]]:
        """Yields the rows of the listing after a position, at least enough for one response."""
        catalog = self._catalog
        after_table, after_number, _, _ = after
        if after_table == _TOPIC_TABLE:
            first = max(0, after_number - 1)  # The last topic may have further rows.
            dedicated = (topic.number for topic in catalog.topics() if topic.number > first)
            shared = list(islice(catalog.shared.numbers(first), KEYS_MAX + 1))
            for topic in filter(None, map(catalog.topic, heapq.merge(dedicated, shared))):
                yield from ((at, row) for at, row in self._topic_rows(topic) if at > after)
        for table, row_type in list(enumerate(_TABLES))[max(1, after_table) :]:
            rows = catalog.rows_of(row_type)
            first = after_number if table == after_table else 0
            for number in heapq.nsmallest(KEYS_MAX, (n for n in rows if n > first)):
                yield (table, number, 0, 0), rows[number]

    def _topic_rows(self, topic: Topic) -> Iterator[tuple[_Position, object]]:
        catalog = self._catalog
        yield (_TOPIC_TABLE, topic.number, _TOPIC_PART, 0), topic
        for row in sorted(catalog.subscriptions_of(topic.number), key=lambda row: row.number):
            yield (_TOPIC_TABLE, topic.number, _SUBSCRIPTIONS_PART, row.number), row
        for stored in catalog.objects_of_topic(topic.topic_id):
            yield (_TOPIC_TABLE, topic.number, _OBJECTS_PART, stored.number), stored


class SelectedRows:
    """Fills one response with the selected rows, each after those that it refers to."""

    def __init__(
        self, catalog: TopicCatalog, selection: Selection, response: pb.ReadCatalogResponse
    ) -> None:
        self._catalog = catalog
        self._selection = selection
        self._response = response
        self._added: dict[str, object] = {}  # rows by key; None if reported as absent
        self._size = 0

    async def add_some(self, row_keys: Iterable[str], *, reports_absence: bool) -> int:
        """Adds rows until the response is full, and returns the number of keys that it has used."""
        count = 0
        for key in row_keys:
            count += 1
            self.add(key, reports_absence=reports_absence)
            if self._size >= _RESPONSE_BYTES:
                break
            await pause_if_due()
        return count

    async def verify(self, row_keys: Iterable[str]) -> None:
        """Reports every absence, but includes the other rows only while there is room."""
        for key in row_keys:
            size_before = self._size
            rows_before = len(self._response.rows)
            try:
                self.add(key, reports_absence=True)
            except (ValueError, TypeError, AttributeError) as error:
                raise bad_request("keys", f"{key[:100]!r} is not a key: {error}") from None
            was_full = size_before >= _RESPONSE_BYTES
            if was_full and self._size > size_before:  # An absence adds nothing to the size.
                for omitted in self._response.rows[rows_before:]:
                    del self._added[omitted.key]
                del self._response.rows[rows_before:]
            await pause_if_due()

    def add(self, key: str, *, reports_absence: bool) -> None:
        """Adds the row of a key. A row that is not to be copied counts as absent."""
        row = keys.find(self._catalog, keys.parts_of(key))
        if keys.key_of(row) == key and self._add_row(row):
            return
        is_reported_absent = key in self._added and self._added[key] is None
        if reports_absence and not is_reported_absent:
            self._added[key] = None
            self._response.rows.add(key=key)

    def _add_row(self, row: Any) -> bool:
        """Adds a row once, after its parents. Returns whether it is to be copied."""
        if (key := keys.key_of(row)) is None:
            return False
        if self._added.get(key) != row:
            if self._is_of_other_source(row) or not self._add_parents(row):
                return False
            self._added[key] = row
            added = self._response.rows.add(key=key, row=CATALOG_CODEC.encode_segment((row,)))
            self._size += len(added.row)
            if isinstance(row, Subscription) and (topic := self._catalog.topic(row.topic)):
                added.topic_id = topic.topic_id
        return True

    def _is_of_other_source(self, row: object) -> bool:
        """Returns whether a row is withheld because this cluster has itself mirrored it. At the
        standby, it would affect the copies of this cluster's own topics. Groups, exchanges and
        producers are passed on, because those topics can use them."""
        is_group = isinstance(row, StoredObject) and row.kind == objects.GROUP_KIND
        if is_group or isinstance(row, StoredExchange | NamedProducer):
            return False
        return bool(self._catalog.mirrors_of(row))

    def _add_parents(self, row: object) -> bool:
        """Adds the rows that must precede this one. Returns False if it is not to be copied."""
        kind = kinds.kind_of(row)
        if not self._is_selected(row):
            return False
        for parent in kind.parents(self._catalog, row):
            if not self._add_row(parent):
                return False
        for reference in kind.references(self._catalog, row):
            self._add_row(reference)
        return True

    def _is_selected(self, row: object) -> bool:
        """Applies the rule of the row's kind, unless the content of an object decides."""
        match row:
            case StoredObject(kind=objects.SCHEDULE_KIND) if awaited_session(row.value):
                return False  # Only this cluster can learn the outcome of its transaction.
            case StoredObject(kind=objects.GROUP_KIND, topic_id=""):
                return self._has_group(row)
            case StoredObject(kind=objects.GROUP_CONFIG_KIND, topic_id=""):
                # A mirror of everything also copies the configs of groups that do not exist yet.
                group = self._catalog.object_by_name(objects.GROUP_KIND, row.name)
                is_partial = self._selection.namespaces or self._selection.pattern_text
                return not is_partial or (group is not None and self._has_group(group))
        return kinds.kind_of(row).is_selected(self._selection, row)

    def _has_group(self, row: StoredObject) -> bool:
        """Returns whether a consumer group reads any selected topic."""
        names = record_of(self._catalog, row).topics
        topics = filter(None, map(self._catalog.topic_by_name, names))
        return any(map(self._selection.has_topic, topics))
