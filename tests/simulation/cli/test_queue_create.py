"""Tests `quorumq queue create` and the hint for a queue that is not a topic."""

from click.testing import CliRunner

from node.cli.framework import given_names
from node.cli.resources import queues
from tests.conformance.delivery_backends import with_backend


def test_the_options_choose_the_partitions_of_the_topic(monkeypatch):
    topics = []

    def change(work):
        responses = []

        async def scenario(backend):
            async with await backend.connect() as client:
                responses.append(await work(client))
                topics.append((await client.admin.describe_topic("orders")).topic)
                assert "in the topic default/orders" in await given_names._other_meaning(
                    "orders", client
                )

        with_backend.run(scenario)
        return responses[0]

    monkeypatch.setattr(queues, "change", change)
    monkeypatch.setattr(queues, "_show_declared", lambda *_: None)
    arguments = ["create", "orders", "--partitions", "3", "--replication-factor", "1"]
    arguments += ["--dead-letter-exchange", "", "--dead-letter-routing-key", "ActiveMQ.DLQ"]
    assert CliRunner().invoke(queues.command, arguments, catch_exceptions=False).exit_code == 0
    config = topics[0].config
    assert (config.partitions, config.replication_factor, config.retention_consumed) == (3, 1, True)
