"""Checks that calls keep working among many shared topics, and during a flood of new ones."""

import asyncio

import pytest

from node.api.admin import redrives
from node.messaging.queues.replicated.directory import QueueDirectory
from node.store.metadata import catalog_access, survey
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.api.secured import root, secured
from tests.simulation.destinations.harness import with_destinations
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import until_parked
from tests.simulation.sqs.harness import Sqs, bodies, fails, redrive, timed
from tests.simulation.sqs.test_dead_letters import dead_letter, ended, start


@pytest.fixture
def crowded(monkeypatch):
    monkeypatch.setattr(survey, "SURVEYED_MAX", 2)


@pytest.fixture
def built_queues(monkeypatch):
    """Collects the keys of the queues whose rows are read."""
    keys, build = set(), QueueDirectory._build
    monkeypatch.setattr(QueueDirectory, "_build", lambda at, key: keys.add(key) or build(at, key))
    return keys


def test_a_flood_of_creations_does_not_hold_up_other_commands(monkeypatch):
    monkeypatch.setattr(catalog_access, "PROPOSED_CHANGES_MAX", 4)

    async def scenario(cluster):
        (broker,), busy = cluster.brokers(), asyncio.Lock()
        await cluster.connect().call("XADD", "first", "*", "f", "v")
        propose = broker.cluster.controller.propose

        async def slowly(command, **options):
            async with busy:
                await asyncio.sleep(0.2 * len(getattr(command, "commands", [command])))
                return await propose(command, **options)

        monkeypatch.setattr(broker.cluster.controller, "propose", slowly)
        create = cluster.nodes[1].services._admin.topics.create_topic

        def topic(name, placement, within_s):
            call = root()
            call.deadline = asyncio.get_running_loop().time() + within_s
            return create(pb.CreateTopicRequest(name=name, config={"placement": placement}), call)

        flood = asyncio.gather(
            *(topic(f"s{n}", pb.PLACEMENT_SHARED, 6) for n in range(40)), return_exceptions=True
        )
        await asyncio.sleep(0.5)
        _, waited_s = await timed(topic("other", pb.PLACEMENT_DEDICATED, 30))
        assert waited_s < 2
        refused = [one for one in await flood if isinstance(one, Exception)]
        assert {one.reason for one in refused} == {"THROTTLED"}
        assert broker.catalog.shared.counters.topics == 41 - len(refused) > 10

    with_redis.run(scenario, nodes=1)


async def owner_of_dead_letters(s, sources):
    sqs = Sqs(s.cluster, 1, await s.user("owner", "admin default/dead", "produce default/jobs*"))
    operator = Sqs(s.cluster, 1, root)
    await operator.create("dead")
    for name in sources:
        await operator.create(name, RedrivePolicy=redrive("dead", 1))
    return sqs, operator


@pytest.mark.longer
@pytest.mark.usefixtures("crowded")
@secured
async def test_a_move_task_needs_no_right_on_the_cluster(s):
    sqs, operator = await owner_of_dead_letters(s, ["jobs", "secret"])
    await start(sqs)
    assert (await ended(sqs))["Status"] == "COMPLETED"
    await dead_letter(operator, "jobs", "a")
    await start(sqs)
    assert (await ended(sqs))["Status"] == "COMPLETED"
    assert await operator.counts("jobs") == (1, 0, 0)
    await dead_letter(operator, "secret", "b")
    with fails("AccessDenied", "a source of"):
        await start(sqs)


@pytest.fixture
def room_for_one_source(monkeypatch):
    monkeypatch.setattr(redrives, "SOURCES_BYTES_MAX", 20)
    monkeypatch.setattr("node.api.admin.redrives.REDRIVE_BYTES_MAX", 50)


@pytest.mark.longer
@pytest.mark.usefixtures("room_for_one_source")
@secured
async def test_move_tasks_serve_more_sources_than_one_operation_can_name(s):
    sqs, operator = await owner_of_dead_letters(s, ["jobs1", "jobs2", "jobs3"])
    for name in "jobs2", "jobs3":
        await dead_letter(operator, name, [name])
    for status in "FAILED", "COMPLETED":
        await start(sqs)
        assert (await ended(sqs))["Status"] == status
    for name in "jobs2", "jobs3":
        assert bodies(await operator.receive(name)) == [name]


@pytest.mark.longer
@pytest.mark.usefixtures("crowded")
@secured
async def test_totals_say_that_they_omit_parked_topics(s):
    for name in "abc":
        await s.topic(f"depot/{name}", placement=pb.PLACEMENT_SHARED)
    user = await s.user("reader", "describe depot/*")
    await until_parked(s.cluster)
    await asyncio.sleep(2)
    for context, names, unreported in (root, [], 3), (user, [], 1), (user, ["depot/a"], 0):
        found = await s.api.admin.get_statistics(pb.GetStatisticsRequest(topics=names), context())
        assert found.totals.unreported_partitions == unreported


@with_destinations
async def test_a_send_does_not_read_the_durable_subscribers_of_other_topics(
    cluster, *, built_queues
):
    jms = await cluster.named("app")
    for name in "abc":
        (await jms.subscribe(f"topic://{name}", durable_name=name)).subscription.close()
    await until_parked(cluster)
    built_queues.clear()
    await jms.send("topic://new", "first")
    assert [key for key in built_queues if "durable" in key] == []


@pytest.mark.longer
@pytest.mark.usefixtures("crowded")
@with_destinations
async def test_unsubscribing_deletes_more_members_than_one_search_finds(cluster):
    jms, catalog = await cluster.named("app"), cluster.brokers()[0].catalog
    (await jms.subscribe("topic://t.>", durable_name="d")).subscription.close()
    for name in "abcdef":
        await jms.send(f"topic://t.{name}", name)
    assert len(list(catalog.shared.queue_keys("default/durable"))) == 7
    await jms.client.remove_durable("d")
    await asyncio.sleep(1)
    assert list(catalog.shared.queue_keys("default/durable")) == []
