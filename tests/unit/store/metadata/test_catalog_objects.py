"""Tests what the commands on catalog objects refuse, and how they answer repeats."""

from dataclasses import replace

from cluster.controller import commands as c
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import full_limit
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.objects import apply as apply_objects
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.model import ALL_OBJECTS_BYTES_MAX, OBJECT_BYTES_MAX
from node.store.metadata.restore import commands as r
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import SETTINGS_BYTES_MAX, SubscriptionKind
from tests.unit.catalog_harness import Cluster

PUT = o.PutObject(kind="queue", name="default/q", value=b"v", revision=0, request_id=1)
DECLARE = o.DeclareQueue(
    put=PUT,
    topic=t.CreateTopic(
        name="default/q", partitions=1, replication_factor=1, settings=b"", assignment=(1,)
    ),
    subscription=t.CreateSubscription(
        topic_id="", name="queue", kind=SubscriptionKind.QUEUE, settings=b""
    ),
)
LONG = bytes(SETTINGS_BYTES_MAX + 1)


def test_a_repeat_succeeds_but_a_rival_with_the_same_value_does_not():
    for command, rival in (
        (PUT, replace(PUT, request_id=2)),
        (DECLARE, replace(DECLARE, put=replace(PUT, request_id=2))),
    ):
        cluster = Cluster(1)
        assert cluster.ok(command, o.ObjectStored) == cluster.ok(command, o.ObjectStored)
        assert cluster.refused(rival) == c.CatalogReason.STALE


def test_a_declaration_with_any_bad_part_creates_nothing():
    cluster = Cluster(1)
    for bad in (
        {"put": replace(PUT, value=bytes(OBJECT_BYTES_MAX + 1))},
        {"put": replace(PUT, topic_id="t-gone")},
        {"topic": replace(DECLARE.topic, settings=LONG)},
        {"topic": replace(DECLARE.topic, assignment=(7,))},
        {"subscription": replace(DECLARE.subscription, name="a:b")},
        {"subscription": replace(DECLARE.subscription, settings=LONG)},
    ):
        cluster.refused(replace(DECLARE, **bad))
    cluster.ok(DECLARE.topic, t.TopicCreated)
    assert cluster.refused(DECLARE) == c.CatalogReason.STALE


def test_a_change_with_any_bad_part_changes_nothing():
    cluster = Cluster(1)
    row = cluster.ok(DECLARE, o.ObjectStored).row
    ids = {"topic_id": row.topic_id, "subscription_id": row.subscription_id}
    change = o.ChangeQueue(
        put=replace(PUT, revision=row.revision, request_id=2, **ids),
        topic=t.AlterTopic(topic_id=row.topic_id, settings_version=1, settings=b"t"),
        subscription=t.AlterSubscription(
            subscription_id=row.subscription_id, settings_version=1, settings=b"s"
        ),
    )
    cluster.refused(replace(change, put=replace(change.put, revision=9)))
    for part in ("topic", "subscription"):
        for bad in ({"settings_version": 9}, {"settings": LONG}):
            cluster.refused(replace(change, **{part: replace(getattr(change, part), **bad)}))
    assert cluster.ok(change, o.ObjectStored) == cluster.ok(change, o.ObjectStored)
    assert cluster.catalog.topic_by_id(row.topic_id).settings == b"t"
    assert cluster.catalog.subscription_by_id(row.subscription_id).settings == b"s"


def test_the_bytes_of_all_objects_are_bounded_also_after_a_checkpoint():
    cluster, value = Cluster(1), bytes(OBJECT_BYTES_MAX)
    for number in range(ALL_OBJECTS_BYTES_MAX // OBJECT_BYTES_MAX):
        row = cluster.ok(replace(PUT, name=f"n/{number}", value=value), o.ObjectStored).row
    rows = [row for _, segment in cluster.catalog.take_segments() for row in segment]
    cluster.catalog = TopicCatalog()
    cluster.catalog.restore(CATALOG_CODEC.row_of(CATALOG_CODEC.message_of(one)) for one in rows)
    assert cluster.refused(PUT) == cluster.refused(DECLARE) == c.CatalogReason.QUOTA
    assert full_limit(cluster.catalog, DECLARE) == ("catalog_object_bytes", ALL_OBJECTS_BYTES_MAX)
    cluster.ok(replace(PUT, name=row.name, revision=row.revision, request_id=2), o.ObjectStored)
    cluster.ok(DECLARE, o.ObjectStored)


def test_the_number_of_objects_is_bounded(monkeypatch):
    monkeypatch.setattr(apply_objects, "OBJECTS_MAX", 1)
    cluster = Cluster(1)
    row = cluster.ok(PUT, o.ObjectStored).row
    assert cluster.refused(replace(PUT, kind="tag")) == c.CatalogReason.QUOTA
    imported = o.ImportObjects(objects=(replace(row, kind="tag"),))
    assert cluster.refused(imported) == c.CatalogReason.QUOTA
    cluster.ok(replace(PUT, revision=row.revision, request_id=2), o.ObjectStored)


def test_an_imported_object_is_hidden_and_discarded_with_its_topic():
    row = Cluster(1).ok(PUT, o.ObjectStored).row
    cluster = Cluster(1)
    hidden = r.CreateHiddenTopic(
        backup_id="b", original_id="t", topic=DECLARE.topic, created_at_ms=1
    )
    topic_id = cluster.ok(hidden, t.TopicCreated).topic_id
    cluster.refused(o.ImportObjects(objects=(replace(row, topic_id="t-gone"),)))
    imported = o.ImportObjects(objects=(replace(row, topic_id=topic_id),) * 2)
    assert cluster.ok(imported, c.Done) == cluster.ok(imported, c.Done)
    assert cluster.catalog.object_by_name(row.kind, row.name) is None
    assert cluster.refused(replace(PUT, request_id=2)) == c.CatalogReason.OPERATION_CONFLICT
    cluster.ok(r.EndHiddenTopic(topic_id=topic_id, discards=True), c.Done)
    assert (cluster.catalog.objects, cluster.catalog.object_bytes) == ({}, 0)
