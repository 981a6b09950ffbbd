"""Rights and quotas refuse a file before its first change."""

import json

import pytest

from node.definitions.preview import trial
from node.messaging.mqtt.mappings.service import FILTERS_PER_TARGET_MAX
from tests.simulation.definitions.harness import SHOP, as_root, rabbitmq_export

pytestmark = pytest.mark.longer


@pytest.fixture(autouse=True)
def several_requests(monkeypatch):
    monkeypatch.setattr(trial, "CHECKED_CALLS_MAX", 2)


async def user_with(root, *acls):
    entries = [{"principal": "ci", **entry} for entry in acls]
    await root.apply(json.dumps({"users": [{"name": "ci"}], "acls": entries}))
    return await root.logged_in((await root.client.security.create_token("ci")).secret)


@as_root
async def test_items_that_fit_one_by_one_exceed_a_quota_together(root):
    def quota(partitions):
        return f"\nquotas: [{{namespace: default, partitions_max: {partitions}}}]"

    await root.apply("topics: [{name: log}]" + quota(3))
    queues = "queues: [{name: a}, {name: b}]"
    for text in (
        "queues: [{name: a}, {name: b}, {name: c}]",
        f"{queues}\ntopics: [{{name: log, partitions: 2}}]",
        f"{queues}\nmappings: [{{topic_filter: a, exchange: amq.topic}}]",
        queues + quota(2),
        rabbitmq_export({"queues": [{"name": name, "vhost": "/"} for name in "abc"]}),
    ):
        (problem,) = (await root.compare(text)).problems
        assert "partitions in namespace default" in problem
    filters = range(FILTERS_PER_TARGET_MAX + 1)
    mappings = [{"topic_filter": f"till/{number}", "topic": "log"} for number in filters]
    (problem,) = (await root.compare(json.dumps({"mappings": mappings}))).problems
    assert problem.startswith("file: line 1: mapping till/50 to log: QUOTA")
    await root.apply("topics: [{name: log, partitions: 4}, {name: wide, partitions: 3}]" + quota(7))


@as_root
async def test_queues_are_counted_against_the_limit_of_their_virtual_host(root):
    await root.apply("virtual_hosts: [{namespace: default, queues_max: 1}]")
    (problem,) = (await root.compare("queues: [{name: a}, {name: b}]")).problems
    assert "queues in namespace default" in problem


@as_root
async def test_a_missing_right_is_found_for_every_kind(root):
    await root.apply(SHOP)
    ci = await user_with(
        root, {"actions": "describe", "topic": "*/*"}, {"actions": "admin", "topic": "default/my.*"}
    )
    await ci.apply("{exchanges: [{name: my.x, type: topic}], queues: [{name: my.q}]}")
    before = await root.export()
    for text in (
        "exchanges: [{name: other, type: topic}]",
        "exchanges: [{name: my.y, type: topic, alternate_exchange: lost}]",
        "bindings: [{source: events, queue: my.q}]",
        "schedules: [{name: mine, queue: jobs, cron: 0 3 * * *, record: {value: a}}]",
        "mappings: [{topic_filter: a, exchange: my.x}]",
        rabbitmq_export({"queues": [{"name": "other", "vhost": "/"}]}),
    ):
        (problem,) = (await ci.compare(text)).problems
        assert "PERMISSION_DENIED" in problem
    for section in ("subscriptions", "queues", "bindings", "mappings"):
        outcome = await ci.compare(f"{{namespaces: [default, shop], {section}: []}}", prunes=True)
        assert "PERMISSION_DENIED" in outcome.problems[0]
    assert await root.export() == before


@as_root
async def test_a_file_cannot_take_away_a_right_that_its_later_items_need(root):
    ci = await user_with(root, {"actions": "admin", "cluster": True})
    before = await root.export()
    assert await ci.drift(SHOP)
    assert await root.export() == before
    for resource, refused in (("topic: jobs", "queue jobs"), ("cluster: true", "managing ACLs")):
        deny = f"acls: [{{principal: ci, actions: admin, {resource}, deny: true}}]"
        (problem,) = (await ci.compare(f"{deny}\nqueues: [{{name: a}}, {{name: jobs}}]")).problems
        assert refused in problem


@as_root
async def test_a_queue_in_rabbitmqs_format_is_declared_as_a_client_would(root):
    def file(name):
        return rabbitmq_export({"queues": [{"name": name, "vhost": "/"}]})

    await root.apply(file("jobs"))
    assert await root.drift("queues: [{name: jobs}]") == set()
    await root.apply("{topics: [{name: log}], subscriptions: [{name: work, topic: log}]}")
    await root.apply(file("log::work"))
    assert (await root.client.routing.get_queue("log::work")).topic == "default/log"


@as_root
async def test_a_refusal_is_final_unless_other_nodes_could_end_it(root):
    await root.apply("{queues: [{name: jobs}], topics: [{name: t, partitions: 2}]}")
    for text, is_final in {
        "bindings: [{source: missing, queue: jobs}]": True,
        "queues: [{name: jobs, type: quorum}]": True,
        "topics: [{name: t, partitions: 1}]": True,
        "topics: [{name: t, replication_factor: 3}]": False,
        "queues: [{name: new, storage: {replication_factor: 3}}]": False,
        "topics: [{name: new, local_retention_ms: 1h}]": False,
        "policies: [{name: p, pattern: t, settings: {local_retention_ms: 1h}}]": False,
    }.items():
        trial = await root.compare(text)
        assert trial.problems, text
        assert trial.is_refused_for_good == is_final, trial.problems
