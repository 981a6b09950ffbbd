"""Tests the catalog commands on exchanges and bindings: cascades, late commands and limits."""

from dataclasses import replace

from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import full_limit
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.objects import commands as o
from node.store.metadata.routing import apply as apply_routing
from node.store.metadata.routing import commands as r
from node.store.metadata.routing.model import ExchangeKind, StoredBinding, StoredExchange
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import SubscriptionKind
from tests.unit.catalog_harness import Cluster

IN_MEMORY = o.PutObject(kind="queue", name="default/m", value=b"", revision=0, request_id=1)


def exchange(name, **settings):
    return StoredExchange(namespace="default", name=name, kind=ExchangeKind.FANOUT, **settings)


def declare(cluster, name, **settings):
    cluster.ok(r.PutExchange(exchange=exchange(name, **settings)), r.TopologyChanged)
    return cluster.catalog.exchange("default", name)


def binding(source, destination, **fields):
    return StoredBinding(namespace="default", source=source, destination=destination, **fields)


def bind(cluster, *rows, objects=()):
    return cluster.ok(r.AddBindings(bindings=rows, queue_objects=objects), r.TopologyChanged).count


def queue(cluster):
    """Returns the fields of a binding to a new queue that has no object."""
    topic = cluster.topic("default/q", (1,))
    create = t.CreateSubscription(
        topic_id=topic.topic_id, name="queue", kind=SubscriptionKind.QUEUE, settings=b""
    )
    subscription_id = cluster.ok(create, t.SubscriptionCreated).subscription_id
    return {"queue_key": "default/q", "subscription_id": subscription_id}


def delete_queue(cluster):
    cluster.apply(t.DeleteTopic(topic_id=cluster.catalog.topic_by_name("default/q").topic_id))


def test_a_queue_takes_its_bindings_and_a_long_chain_of_auto_delete_exchanges_along():
    cluster = Cluster(1)
    for number in range(1_100):
        declare(cluster, str(number), is_auto_delete=True)
    kept = declare(cluster, "kept"), declare(cluster, "never bound", is_auto_delete=True)
    bind(cluster, *(binding(str(n + 1), str(n)) for n in range(1_099)), binding("kept", "0"))
    bind(cluster, binding("0", "q", **queue(cluster)))
    delete_queue(cluster)
    catalog = cluster.catalog
    assert (tuple(catalog.exchanges.values()), catalog.bindings) == (kept, {})
    assert catalog.binding_bytes == 0


def test_an_exchange_in_a_cycle_is_deleted_with_its_bindings():
    cluster = Cluster(1)
    first, _ = (declare(cluster, name, is_auto_delete=True) for name in "ab")
    bind(cluster, binding("a", "b"), binding("b", "a"), binding("a", "a"))
    assert cluster.refused(r.DropExchange(number=first.number, if_unused=True)) == "STALE"
    assert cluster.ok(r.DropExchange(number=first.number), r.TopologyChanged).count == 1
    assert (cluster.catalog.exchanges, cluster.catalog.bindings) == ({}, {})
    again = declare(cluster, "a")
    assert cluster.ok(r.DropExchange(number=first.number), r.TopologyChanged).count == 0
    assert cluster.catalog.exchange("default", "a") == again


def test_a_late_bind_does_not_reach_a_later_queue_of_the_same_name():
    cluster = Cluster(1)
    late = r.AddBindings(bindings=(binding("amq.fanout", "q", **queue(cluster)),))
    delete_queue(cluster)
    queue(cluster)
    assert cluster.refused(late) == "STALE"

    row = cluster.ok(IN_MEMORY, o.ObjectStored).row
    to_memory = binding("amq.fanout", "m", queue_key=row.name)
    assert bind(cluster, to_memory, to_memory, objects=(row.number,)) == 1
    cluster.apply(o.DeleteObject(kind=row.kind, name=row.name, revision=row.revision))
    assert not cluster.catalog.bindings
    cluster.ok(replace(IN_MEMORY, request_id=2), o.ObjectStored)
    late = r.AddBindings(bindings=(to_memory,), queue_objects=(row.number,))
    assert cluster.refused(late) == "STALE"


def test_a_full_catalog_refuses_all_of_a_command_but_accepts_repeats(monkeypatch):
    monkeypatch.setattr(apply_routing, "BINDINGS_MAX", 2)
    monkeypatch.setattr(apply_routing, "EXCHANGES_MAX", 1)
    cluster = Cluster(1)
    assert declare(cluster, "a") == declare(cluster, "a")
    rows = tuple(binding("a", "a", routing_key=key) for key in "xyz")
    for command, limit in (
        (r.PutExchange(exchange=exchange("b")), ("exchanges", 1)),
        (r.AddBindings(bindings=rows), ("bindings", 2)),
    ):
        assert (cluster.refused(command), full_limit(cluster.catalog, command)) == ("QUOTA", limit)
    assert (bind(cluster, *rows[:2]), bind(cluster, *rows[:2])) == (2, 0)


def test_the_bindings_at_each_end_are_limited(monkeypatch):
    monkeypatch.setattr(apply_routing, "BINDINGS_PER_END_MAX", 1)
    cluster = Cluster(1)
    fields = queue(cluster)
    bind(cluster, binding("amq.topic", "q", **fields), binding("amq.direct", "amq.match"))
    for row in (
        binding("amq.topic", "amq.fanout"),
        binding("amq.fanout", "q", **fields),
        binding("amq.fanout", "amq.match"),
    ):
        assert cluster.refused(r.AddBindings(bindings=(row,))) == "QUOTA"


def test_a_late_or_oversized_change_of_an_sns_subscription_or_topic_changes_nothing(monkeypatch):
    monkeypatch.setattr(apply_routing, "ALL_BINDINGS_BYTES_MAX", 100)
    cluster = Cluster(1)
    topic = declare(cluster, "t")
    old = binding("t", "q", queue_key="default/q", sns_attributes=b"old")
    bind(cluster, old)
    replacing = r.AddBindings(bindings=(replace(old, sns_attributes=b"new"),), replaced=(1,))
    oversized = replace(replacing, bindings=(replace(old, sns_attributes=bytes(100)),))
    assert cluster.refused(oversized) == "QUOTA"
    cluster.ok(replacing, r.TopologyChanged)
    assert cluster.refused(replacing) == "STALE"
    assert [row.sns_attributes for row in cluster.catalog.bindings.values()] == [b"new"]

    setting = r.SetExchangeArguments(number=topic.number, replaced_json="", arguments_json="{}")
    assert cluster.refused(replace(setting, arguments_json=" " * 5_000)) == "QUOTA"
    cluster.ok(setting, r.TopologyChanged)
    assert cluster.refused(replace(setting, arguments_json="[]")) == "STALE"
    assert cluster.catalog.exchange("default", "t").arguments_json == "{}"


def test_a_checkpoint_restores_the_topology():
    cluster = Cluster(1)
    declare(cluster, "ünï", alternate=("",), is_durable=True)
    bind(cluster, binding("ünï", "q", routing_key="a.#", **queue(cluster)))
    catalog, restored = cluster.catalog, TopicCatalog()
    segments = (CATALOG_CODEC.encode_segment(rows) for _, rows in catalog.take_segments())
    restored.restore(row for data in segments for row in CATALOG_CODEC.decode_segment(data))
    assert (restored.exchanges, restored.bindings) == (catalog.exchanges, catalog.bindings)
    assert restored.binding_bytes == catalog.binding_bytes
    cluster.catalog = restored
    delete_queue(cluster)
    assert not restored.bindings
