"""Checks that an import of RabbitMQ's definitions places queues as an AMQP client would."""

from node.store.metadata.topics import apply
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.cli.test_import_rabbitmq import imported
from tests.simulation.shared.admin import topic_of


def test_queues_are_shared_unless_a_policy_objects(capsys, monkeypatch):
    monkeypatch.setattr(apply, "TOPICS_MAX", 1)
    names = ["a", "b", "c", "own.a"]

    async def scenario(cluster):
        async with await ClusterBackend(cluster).connect() as client:
            await client.policies.set_policy("own", "^own", placement="dedicated")
            document = {"queues": [{"name": name} for name in names]}
            assert await imported(client, capsys, document) == ({"created": 4}, {})
            shared = [name for name in names if topic_of(cluster, f"default/{name}").is_shared]
            assert shared == ["a", "b", "c"]

            document["queues"] += [{"name": "own.b"}, {"name": "d"}]
            totals, problems = await imported(client, capsys, document)
            assert (totals["unchanged"], totals["created"]) == (4, 1)
            assert problems.keys() == {"own.b"}
            assert "1 topics, the maximum" in problems["own.b"]

    with_amqp.run(scenario, nodes=1)
