"""Checks that consumers keep their shared topics when there are too many to list them all."""

import pytest
from kafka.protocol.metadata import MetadataRequest

from node.delivery.kafka_groups import topic_patterns
from node.protocols.kafka.names import topic_name
from node.store.metadata import survey
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.groups.harness import coordinator_for
from tests.simulation.groups.wire_members import ClassicConsumer, EpochConsumer, settle
from tests.simulation.kafka.harness import with_kafka

pytestmark = pytest.mark.longer


@pytest.fixture(autouse=True)
def few_surveyed(monkeypatch):
    monkeypatch.setattr(survey, "SURVEYED_MAX", 2)


async def create(cluster, *names):
    for name in names:
        config = {"placement": pb.PLACEMENT_SHARED}
        request = pb.CreateTopicRequest(name=topic_name(name), config=config)
        await api_of(cluster).admin.create_topic(request, ANYONE)
    await coordinator_for(cluster, "g")


async def topics_of(member):
    await settle(member)
    (described,) = (await member.describe()).members
    return {row.topic_name: row.topic_id for row in described.assignment.topic_partitions}


async def metadata(cluster, topics=None):
    response = await cluster.connect().call(MetadataRequest(topics=topics), 12)
    return [topic.name for topic in response.topics]


@pytest.mark.parametrize("changes_kept", [1, 100])
@with_kafka(nodes=1)
async def test_an_expression_follows_shared_topics(cluster, *, changes_kept, monkeypatch):
    monkeypatch.setattr(topic_patterns, "_CHANGES_KEPT", changes_kept)
    await create(cluster, "log-a")
    member = EpochConsumer(cluster, "a", topics=(), regex="log.*")
    assert list(await topics_of(member)) == ["log-a"]
    await create(cluster, "log.b", "other", "logs/c", "blog")
    assert sorted(await topics_of(member)) == ["log-a", "log.b", "logs/c"]
    await api_of(cluster).admin.delete_topic(pb.DeleteTopicRequest(name="default/log-a"), ANYONE)
    topics = await topics_of(member)
    assert sorted(topics) == ["log.b", "logs/c"]
    # Clients learn the names of their assigned topics in this way.
    by_id = MetadataRequest.MetadataRequestTopic(topic_id=topics["log.b"], name=None)
    assert await metadata(cluster, [by_id]) == ["log.b"]


@pytest.mark.parametrize(
    ("regex", "expected"),
    [
        ("^log\\.b", ["log.b"]),
        ("logs/.*", ["logs/c"]),
        ("logs?.*", ["log.b", "logs/c"]),
        ("log.b|blog", ["blog", "log.b"]),
        ("(?i)BLOG", ["blog"]),
        ("_x.*", ["_x.y"]),
    ],
)
@with_kafka(nodes=1)
async def test_a_new_expression_finds_shared_topics(cluster, *, regex, expected):
    await create(cluster, "log.b", "logs/c", "blog", "_x.y")
    assert sorted(await topics_of(EpochConsumer(cluster, "a", topics=(), regex=regex))) == expected


@with_kafka(nodes=1)
async def test_an_expression_with_too_many_matches_is_refused(cluster, *, monkeypatch):
    monkeypatch.setattr(topic_patterns, "MATCHES_MAX", 2)
    await create(cluster, "a", "b", "c", "d")
    member = EpochConsumer(cluster, "a", topics=(), regex=".*")
    assert await member.beat() == "POLICY_VIOLATION"
    for name in ("default/a", "default/b"):
        await api_of(cluster).admin.delete_topic(pb.DeleteTopicRequest(name=name), ANYONE)
    assert sorted(await topics_of(member)) == ["c", "d"]


@with_kafka(nodes=1)
async def test_the_topics_of_a_classic_group_stay_listed(cluster):
    await create(cluster, "orders")
    assert await settle(ClassicConsumer(cluster)) == [1]
    await create(cluster, "x", "y")
    assert await metadata(cluster) == ["orders"]
