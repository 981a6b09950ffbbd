"""The catalog's index of MQTT filters follows the queues that hold them."""

import random
from dataclasses import replace
from itertools import product

import pytest

from cluster import features
from cluster.controller import commands as c
from node.base.filters.topic_filters import filter_fault, matches_topic
from node.store.metadata.objects import commands as o
from node.store.metadata.routing import filter_index
from node.store.metadata.routing.filter_index import FILTERS_ATTRIBUTE, FilterKind
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import SubscriptionKind
from node.v1.mqtt_filters_pb2 import StoredFilter, StoredFilters
from node.v1.objects_pb2 import QueueDefinition
from tests.unit.catalog_harness import Cluster


def joined(*levels):
    return ["/".join(one) for count in (1, 2, 3) for one in product(levels, repeat=count)]


NAMES = [name for name in joined("a", "", "$é") if name]
FILTERS = [one for one in joined("a", "", "$é", "+", "#") if not filter_fault(one)]


@pytest.fixture
def cluster():
    cluster = Cluster(1, 2, 3)
    cluster.catalog.put(replace(cluster.catalog.counters, machine_version=features.MQTT))
    return cluster


def value_of(*filters, **options):
    stored = StoredFilters(filters=[StoredFilter(filter=one, **options) for one in filters])
    attributes = {FILTERS_ATTRIBUTE: stored.SerializeToString()}
    return QueueDefinition(attributes=attributes).SerializeToString()


def put(cluster, key, value, *, is_shared=True):
    """Declares the queue, or replaces its object."""
    command = o.PutObject(
        kind="queue", name=key, value=value, revision=0, request_id=cluster.now_ms
    )
    if (old := cluster.catalog.objects.get(("queue", key))) is not None:
        ids = {"topic_id": old.topic_id, "subscription_id": old.subscription_id}
        return cluster.ok(replace(command, revision=old.revision, **ids), o.ObjectStored).row
    topic = t.CreateTopic(
        name=key,
        partitions=1,
        replication_factor=3,
        settings=b"",
        assignment=(1, 2, 3),
        is_shared=is_shared,
    )
    subscription = t.CreateSubscription(
        topic_id="", name="queue", kind=SubscriptionKind.QUEUE, settings=b"", start=b""
    )
    declaration = o.DeclareQueue(put=command, topic=topic, subscription=subscription)
    return cluster.ok(declaration, o.ObjectStored).row


def delete(cluster, key):
    cluster.ok(t.DeleteTopic(topic_id=cluster.catalog.topic_by_name(key).topic_id), c.Done)


def matching(cluster, name, namespace="default"):
    index, found = cluster.catalog.filters, []
    list(index.find(namespace, FilterKind.SESSION, name, found))
    return sorted(
        (subscriber.queue_key, one)
        for one in found
        for subscriber in index.subscribers(namespace, FilterKind.SESSION, one)
    )


def index_pages(cluster):
    return list(cluster.catalog.pages.scan(b"f", b"h"))


def test_the_index_agrees_with_the_filters_after_any_change(cluster, monkeypatch):
    monkeypatch.setattr(filter_index, "CACHED_BYTES_MAX", 2_000)
    monkeypatch.setattr(filter_index, "_SUBSCRIBERS_PER_SCAN", 2)
    chance, model = random.Random(1), {}
    for _ in range(25):
        key = f"default/q{chance.randrange(6)}"
        if key in model and chance.random() < 0.3:
            delete(cluster, key)
            del model[key]
        else:
            model[key] = chance.sample(FILTERS, 30)
            put(cluster, key, value_of(*model[key]), is_shared=chance.random() < 0.8)
        for name in chance.sample(NAMES, 6):
            pairs = ((key, one) for key, filters in model.items() for one in filters)
            assert matching(cluster, name) == sorted(p for p in pairs if matches_topic(p[1], name))
    assert matching(cluster, "a", "defaul") == []
    for key in model:
        delete(cluster, key)
    assert index_pages(cluster) == []


def test_a_topic_that_leaves_its_shared_group_is_indexed_once(cluster):
    put(cluster, "default/q", value_of("a/+/#"))
    before, topic = index_pages(cluster), cluster.catalog.topic_by_name("default/q")
    cluster.catalog.unshare(replace(topic, is_shared=False, founders=(1, 2, 3)))
    assert not cluster.catalog.topic_by_name("default/q").is_shared
    assert index_pages(cluster) == before


def test_an_imported_queue_is_indexed_in_its_new_namespace(cluster):
    row, topic = put(cluster, "default/q", value_of("a/#")), cluster.topic("other/q")
    restored = replace(row, name=topic.name, topic_id=topic.topic_id, subscription_id="")
    garbage = replace(restored, name="other/r", value=b"\xff" + FILTERS_ATTRIBUTE.encode())
    cluster.ok(o.ImportObjects(objects=(restored, garbage)), c.Done)
    assert matching(cluster, "a", "other") == [("other/q", "a/#")]


def test_a_share_is_told_of_its_first_and_its_last_persistent_member(cluster):
    catalog = cluster.catalog
    share = catalog.subscription_by_id(put(cluster, "default/share", b"").subscription_id)

    def is_told(change, *arguments):
        catalog.take_changes()
        change(cluster, *arguments)
        catalog.take_changes()
        return any(topic.number == share.topic for topic in catalog.changed_shared.values())

    member = value_of("$share/g/a", share_queue="share")
    assert [is_told(put, f"default/{name}", member) for name in "ab"] == [True, False]
    assert catalog.has_persistent_members(share)
    assert [is_told(put, "default/a", value_of()), is_told(delete, "default/b")] == [False, True]
    assert not catalog.has_persistent_members(share)
