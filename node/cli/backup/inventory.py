"""Decides what a backup must contain, and names whatever it lacks.

The *inventory* is stored with a backup. It has an item for each topic, subscription, object,
exchange, binding and dead-letter target that existed. An item with an `omission` was left out for
that reason; a backup that lacks any other item is damaged.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from copy import deepcopy

from node.cli.backup.errors import BackupDamaged
from node.cli.backup.manifest import Manifest
from node.cli.backup.topology import dead_letter_exchanges, kept_topology
from node.store.metadata.kinds import BINDING, EXCHANGE, OBJECT, SUBSCRIPTION, TOPIC
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.v1.backup_pb2 import BackupCatalog, BackupInventory, InventoryItem
from node.v1.catalog_pb2 import Topic
from node.v1.objects_pb2 import QueueDefinition, StoredObject
from quorumq.v1.admin_pb2 import SubscriptionConfig

# Besides the tags of rows, an inventory stores these kinds of items, so they never change.
_TARGET = "dead-letter target"
_SET = "a set"

_DELETED = "was deleted during the backup"
_BEING_RESTORED = "was still being restored"
_NAMED_MAX = 100

_Items = dict[tuple[str, int], InventoryItem]  # by kind and number


def kept_rows(catalog: BackupCatalog) -> BackupCatalog:
    """Returns the rows that belong in a backup."""
    rows = deepcopy(catalog)
    del rows.topics[:], rows.subscriptions[:], rows.objects[:]
    rows.topics.extend(topic for topic in catalog.topics if not topic.is_hidden)
    numbers = {topic.number for topic in rows.topics}
    rows.subscriptions.extend(row for row in catalog.subscriptions if row.topic in numbers)
    # An empty id means that an object belongs to no topic, or to no subscription.
    topic_ids = {"", *(topic.topic_id for topic in rows.topics)}
    subscription_ids = {"", *(row.subscription_id for row in rows.subscriptions)}
    rows.objects.extend(
        row
        for row in catalog.objects
        if row.topic_id in topic_ids
        and row.subscription_id in subscription_ids
        and (row.topic_id or OBJECT.is_definition(row))
    )
    exchanges, bindings = kept_topology(rows, subscription_ids)
    del rows.exchanges[:], rows.bindings[:]
    rows.exchanges.extend(exchanges)
    rows.bindings.extend(bindings)
    return rows


def take_inventory(first: BackupCatalog, last: BackupCatalog) -> BackupInventory:
    """Lists what the catalog held at the end of a backup, and what it had lost since the start."""
    items = _items(kept_rows(last))
    # An exchange that is not durable may cease to belong in a backup without being deleted.
    present = {(EXCHANGE.tag, row.number) for row in last.exchanges}
    present.update((BINDING.tag, row.number) for row in last.bindings)
    for key, item in _items(kept_rows(first)).items():
        if key not in items and key not in present and item.kind != _TARGET:
            item.omission = _DELETED
            items[key] = item
    for topic in last.topics:
        if topic.is_hidden:
            items[TOPIC.tag, topic.number] = InventoryItem(
                kind=TOPIC.tag, number=topic.number, name=topic.name, omission=_BEING_RESTORED
            )
    return BackupInventory(items=items.values())


def note_unpacked(rows: BackupCatalog, deleted_count: int, hidden_count: int) -> None:
    """Adds the small shared topics that the backup omits, of which only the number is known."""
    for count, omission in ((deleted_count, _DELETED), (hidden_count, _BEING_RESTORED)):
        if count:
            name = f"of {count} small shared topics"
            rows.inventory.items.add(kind=_SET, name=name, omission=omission)


def left_out(catalog: BackupCatalog) -> list[str]:
    """Describes what a backup omits deliberately."""
    return [f"{_shown(item)} {item.omission}" for item in catalog.inventory.items if item.omission]


def check_complete(backup: Manifest, catalog: BackupCatalog) -> None:
    """Raises BackupDamaged unless the backup has all that its inventory or catalog lists."""
    recorded = {(one.kind, one.number): one for one in catalog.inventory.items if not one.omission}
    expected = recorded or _items(catalog)
    copied = {topic.topic_id: len(topic.partitions) for topic in backup.topics}
    restorable = deepcopy(catalog)
    for topic in restorable.topics:
        topic.partitions = min(topic.partitions, copied.get(topic.topic_id, 0))
        topic.is_hidden = not topic.partitions
    _raise_if_missing(backup, "its catalog", list(_lacking(expected, kept_rows(restorable))))
    listed = [(topic.name, topic.topic_id, len(topic.partitions)) for topic in backup.topics]
    if listed != [(topic.name, topic.topic_id, topic.partitions) for topic in catalog.topics]:
        raise BackupDamaged("the manifest and the catalog list different topics")


def check_against_cluster(backup: Manifest, catalog: BackupCatalog, live: BackupCatalog) -> None:
    """Raises BackupDamaged if the backup's cluster has something older that the backup lacks.

    This also exposes backups without an inventory, which agree with their own catalogs even if
    they have left a topic out.
    """
    expected = _items(kept_rows(_existing_at(backup, catalog, live)))
    for key in [key for key in expected if key[0] == _TARGET]:
        del expected[key]  # The setting may be newer than the backup.
    for item in expected.values():
        item.partitions = 0  # So may the partitions.
    _raise_if_missing(backup, "the cluster", list(_lacking(expected, catalog)))


def check_shared_against_cluster(
    backup: Manifest, catalog: BackupCatalog, live: Iterable[Topic], is_saved: Callable[[int], bool]
) -> None:
    """Raises BackupDamaged if a shared topic is older than the backup, but is not in it.

    `is_saved` takes a topic's number.
    """
    omitted = {i.number for i in catalog.inventory.items if i.omission and i.kind == TOPIC.tag}
    older = (row for row in live if row.created_at_ms < backup.began_at_ms and not row.restored_by)
    missing = [row.name for row in older if not is_saved(row.number) and row.number not in omitted]
    _raise_if_missing(backup, "the cluster", [f"{TOPIC.tag} {name}" for name in missing])


def target_names(rows: BackupCatalog) -> set[str]:
    """Returns the names of the topics, queues and exchanges that may receive dead letters."""
    return {name for _, name, _ in _named_targets(rows)}


def absent_targets(
    catalog: BackupCatalog, topics: Collection[int], live: BackupCatalog
) -> list[str]:
    """Describes the dead-letter targets that these topics will lack if restored by themselves."""
    topic_ids = {row.topic_id for row in catalog.topics if row.number in topics}
    after = BackupCatalog(
        topics=(*live.topics, *(row for row in catalog.topics if row.number in topics)),
        objects=(*live.objects, *(row for row in catalog.objects if row.topic_id in topic_ids)),
        exchanges=live.exchanges,
    )
    restored = {row.number for row in catalog.subscriptions if row.topic in topics}
    absent = restored - {number for number, _ in _dead_letter_targets(catalog, after)}
    items = _items(catalog)
    return [_shown(items[_TARGET, n]) for n in sorted(absent) if (_TARGET, n) in items]


def _existing_at(backup: Manifest, catalog: BackupCatalog, live: BackupCatalog) -> BackupCatalog:
    """Returns the rows of the live catalog that certainly existed when the backup was made.

    Rows are numbered in the order of their creation. The start time comes from the clock of
    another machine, so it is used only if there is no inventory to supply the last numbers.
    """
    last: dict[str, int] = {}
    for kind, number in (*_items(catalog), *((i.kind, i.number) for i in catalog.inventory.items)):
        last[kind] = max(last.get(kind, 0), number)
    omitted = {(item.kind, item.number) for item in catalog.inventory.items if item.omission}

    def existed(kind: str, number: int, created_at_ms: int) -> bool:
        is_recorded = number <= last.get(kind, 0) or not catalog.HasField("inventory")
        return is_recorded and created_at_ms < backup.began_at_ms and (kind, number) not in omitted

    subscriptions = [
        row
        for row in live.subscriptions
        if existed(SUBSCRIPTION.tag, row.number, row.created_at_ms)
    ]
    # A restored topic has the creation time of its original, so it needs further evidence.
    older = {row.topic for row in subscriptions}
    older.update(row.number for row in live.topics if row.number <= last.get(TOPIC.tag, 0))
    return BackupCatalog(
        topics=(
            row
            for row in live.topics
            if existed(TOPIC.tag, row.number, row.created_at_ms)
            and (not row.restored_by or row.number in older)
        ),
        subscriptions=subscriptions,
        objects=(
            row
            for row in live.objects
            if row.kind == QUEUE_KIND and existed(_kind_of(row), row.number, row.created_at_ms)
        ),
        exchanges=(
            row
            for row in live.exchanges
            if row.is_durable and row.number <= last.get(EXCHANGE.tag, 0)
        ),
        bindings=(row for row in live.bindings if row.number <= last.get(BINDING.tag, 0)),
    )


def _lacking(expected: _Items, rows: BackupCatalog) -> Iterator[str]:
    """Describes the expected items and partitions that the rows lack."""
    found = _items(rows)
    for key, item in expected.items():
        if key not in found:
            yield _shown(item)
        elif count := max(0, item.partitions - found[key].partitions):
            yield f"{count} of the {item.partitions} partitions of {_shown(item)}"


def _raise_if_missing(backup: Manifest, source: str, missing: list[str]) -> None:
    if missing:
        more = len(missing) - _NAMED_MAX
        shown = "; ".join([*missing[:_NAMED_MAX], *([f"{more} more"] if more > 0 else [])])
        raise BackupDamaged(
            f"backup {backup.backup_id} is incomplete. Compared with {source}, it lacks {shown}"
        )


def _items(rows: BackupCatalog) -> _Items:
    """Returns an inventory item for everything in the rows."""
    items = [
        InventoryItem(kind=TOPIC.tag, number=row.number, name=row.name, partitions=row.partitions)
        for row in rows.topics
    ]

    def add(kind: str, number: int, name: str) -> None:
        items.append(InventoryItem(kind=kind, number=number, name=name))

    topics = {row.number: row.name for row in rows.topics}
    names = {row.number: f"{row.name} of {topics.get(row.topic)}" for row in rows.subscriptions}
    for number, name in names.items():
        add(SUBSCRIPTION.tag, number, name)
    for stored in rows.objects:
        add(_kind_of(stored), stored.number, name_of(stored))
    for exchange in rows.exchanges:
        add(EXCHANGE.tag, exchange.number, f"{exchange.namespace}/{exchange.name}")
    for row in rows.bindings:
        ends = f"{row.namespace}/{row.source} to {row.destination}"
        add(BINDING.tag, row.number, f"from {ends} with key {row.routing_key!r}")
    for number, target in _dead_letter_targets(rows, rows):
        add(_TARGET, number, f"{target} of subscription {names[number]}")
    return {(item.kind, item.number): item for item in items}


def _dead_letter_targets(rows: BackupCatalog, among: BackupCatalog) -> Iterator[tuple[int, str]]:
    """Yields the number of each subscription whose target is in `among`, and that target."""
    topics = {row.name for row in among.topics}
    queues = topics | {name_of(row) for row in among.objects if row.kind == QUEUE_KIND}
    exchanges = {f"{row.namespace}/{row.name}" for row in among.exchanges}
    known = {TOPIC.tag: topics, QUEUE_KIND: queues, EXCHANGE.tag: exchanges}
    return ((number, name) for number, name, kind in _named_targets(rows) if name in known[kind])


def _named_targets(rows: BackupCatalog) -> Iterator[tuple[int, str, str]]:
    """Yields the number of each subscription, and the name and the kind of its target."""
    routed = dead_letter_exchanges(rows)
    for row in rows.subscriptions:
        if (route := routed.get(row.number)) is None:
            if name := SubscriptionConfig.FromString(row.settings).dead_letter_topic:
                yield row.number, name if "/" in name else f"default/{name}", TOPIC.tag
        elif route.exchange == DEFAULT_EXCHANGE:
            yield row.number, f"{route.namespace}/{route.routing_key}", QUEUE_KIND
        else:
            yield row.number, f"{route.namespace}/{route.exchange}", EXCHANGE.tag


def _kind_of(row: StoredObject) -> str:
    return f"{OBJECT.tag} {row.kind}"


def name_of(row: StoredObject) -> str:
    """Returns a queue's name as its clients write it, which the row's name escapes."""
    if row.kind != QUEUE_KIND:
        return row.name
    return f"{row.name.partition('/')[0]}/{QueueDefinition.FromString(row.value).name}"


def _shown(item: InventoryItem) -> str:
    return f"{item.kind.removeprefix(f'{OBJECT.tag} ')} {item.name}"
