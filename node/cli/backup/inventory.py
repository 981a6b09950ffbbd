"""Decides what a backup must contain, and names whatever it lacks.

The *inventory* is stored with a backup. It has an item for each topic, subscription, object,
exchange, binding and dead-letter target that existed. An item with an `omission` was left out for
that reason; a backup that lacks any other item is damaged.

A *catalog* is a set of metadata rows: `catalog` is the backup's, and `live` a running cluster's.
Within its kind, a row is identified by its number. An *object* is a row such as a queue or a
schedule. A *hidden* topic is one that a restore has not finished.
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
_TARGET = "dead-letter target"  # It has the number of the subscription that sends there.
_SET = "a set"  # It stands for several topics, and is shown as "a set of 3 small shared topics".

_DELETED = "was deleted during the backup"
_BEING_RESTORED = "was still being restored"
_NAMED_MAX = 100  # An error names this many missing items.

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
    recorded = {
        (item.kind, item.number): item for item in catalog.inventory.items if not item.omission
    }
    expected = recorded or _items(catalog)  # Older backups have no inventory.
    _raise_if_missing(backup, "its catalog", list(_lacking(expected, _restorable(backup, catalog))))
    in_manifest = [(topic.name, topic.topic_id, len(topic.partitions)) for topic in backup.topics]
    in_catalog = [(topic.name, topic.topic_id, topic.partitions) for topic in catalog.topics]
    if in_manifest != in_catalog:
        raise BackupDamaged("the manifest and the catalog list different topics")


def _restorable(backup: Manifest, catalog: BackupCatalog) -> BackupCatalog:
    """Reduces the catalog to the topics and partitions for which the manifest has files."""
    partition_counts = {topic.topic_id: len(topic.partitions) for topic in backup.topics}
    rows = deepcopy(catalog)
    for topic in rows.topics:
        topic.partitions = min(topic.partitions, partition_counts.get(topic.topic_id, 0))
        topic.is_hidden = not topic.partitions  # `kept_rows` then drops it and its dependent rows.
    return kept_rows(rows)


def check_against_cluster(backup: Manifest, catalog: BackupCatalog, live: BackupCatalog) -> None:
    """Raises BackupDamaged if the backup's cluster has something older that the backup lacks.

    This also exposes backups without an inventory, which agree with their own catalogs even if
    they have left a topic out.
    """
    items = _items(kept_rows(_existing_at(backup, catalog, live)))
    # Dead-letter targets and partitions may have been added since the backup, so neither counts.
    expected = {key: item for key, item in items.items() if item.kind != _TARGET}
    for item in expected.values():
        item.partitions = 0
    _raise_if_missing(backup, "the cluster", list(_lacking(expected, catalog)))


def check_shared_against_cluster(
    backup: Manifest, catalog: BackupCatalog, live: Iterable[Topic], is_saved: Callable[[int], bool]
) -> None:
    """Raises BackupDamaged if a shared topic is older than the backup, but is not in it.

    `is_saved` takes a topic's number.
    """
    omitted = {
        item.number for item in catalog.inventory.items if item.omission and item.kind == TOPIC.tag
    }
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
    after_restore = BackupCatalog(
        topics=(*live.topics, *(row for row in catalog.topics if row.number in topics)),
        objects=(*live.objects, *(row for row in catalog.objects if row.topic_id in topic_ids)),
        exchanges=live.exchanges,
    )
    subscriptions = {row.number for row in catalog.subscriptions if row.topic in topics}
    with_target = {number for number, _ in _dead_letter_targets(catalog, after_restore)}
    keys = [(_TARGET, number) for number in sorted(subscriptions - with_target)]
    items = _items(catalog)
    return [_shown(items[key]) for key in keys if key in items]


def _existing_at(backup: Manifest, catalog: BackupCatalog, live: BackupCatalog) -> BackupCatalog:
    """Returns the rows of the live catalog that certainly existed when the backup was made.

    Rows are numbered in the order of their creation. The start time comes from the clock of
    another machine, so it is used only if there is no inventory to supply the last numbers.
    """
    last_numbers = _last_numbers(catalog)
    omitted = {(item.kind, item.number) for item in catalog.inventory.items if item.omission}

    def existed(kind: str, number: int, created_at_ms: int) -> bool:
        is_recorded = number <= last_numbers.get(kind, 0) or not catalog.HasField("inventory")
        return is_recorded and created_at_ms < backup.began_at_ms and (kind, number) not in omitted

    subscriptions = [
        row
        for row in live.subscriptions
        if existed(SUBSCRIPTION.tag, row.number, row.created_at_ms)
    ]
    # A restored topic has the creation time of its original. It counts as older than the backup
    # only if one of its subscriptions is, or if its number is low enough.
    older_topics = {row.topic for row in subscriptions}
    older_topics.update(
        row.number for row in live.topics if row.number <= last_numbers.get(TOPIC.tag, 0)
    )
    return BackupCatalog(
        topics=(
            row
            for row in live.topics
            if existed(TOPIC.tag, row.number, row.created_at_ms)
            and (not row.restored_by or row.number in older_topics)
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
            if row.is_durable and row.number <= last_numbers.get(EXCHANGE.tag, 0)
        ),
        bindings=(row for row in live.bindings if row.number <= last_numbers.get(BINDING.tag, 0)),
    )


def _last_numbers(catalog: BackupCatalog) -> dict[str, int]:
    """Returns the highest number of each kind in a backup's rows and inventory."""
    recorded = ((item.kind, item.number) for item in catalog.inventory.items)
    last_numbers: dict[str, int] = {}
    for kind, number in (*_items(catalog), *recorded):
        last_numbers[kind] = max(last_numbers.get(kind, 0), number)
    return last_numbers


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
        shown = "; ".join(missing[:_NAMED_MAX])
        if more > 0:
            shown += f"; {more} more"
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
    names_by_kind = {TOPIC.tag: topics, QUEUE_KIND: queues, EXCHANGE.tag: exchanges}
    return (
        (number, name) for number, name, kind in _named_targets(rows) if name in names_by_kind[kind]
    )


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
