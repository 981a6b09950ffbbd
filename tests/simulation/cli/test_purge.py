"""Tests the question that precedes a purge."""

import click
import pytest

from node.cli.framework import impacts
from node.cli.resources import queues, subscriptions
from tests.conformance.delivery_backends import with_client


@pytest.mark.parametrize(
    ("command", "arguments"),
    [(queues.command, ["purge", "jobs"]), (subscriptions.command, ["purge", "jobs", "queue"])],
)
@pytest.mark.parametrize("has_terminal", [True, False])
def test_the_question_or_the_error_has_the_count(monkeypatch, command, arguments, has_terminal):
    def run(work):
        async def scenario(_cluster, client):
            await client.routing.declare_queue("jobs")
            for _ in range(3):
                await client.send("jobs", b"job")
            return await work(client)

        return with_client.run(scenario, nodes=1)

    def decline(question, **_):
        raise click.Abort(question)

    monkeypatch.setattr(impacts, "run", run)
    monkeypatch.setattr(click, "confirm", decline)
    monkeypatch.setattr("sys.stdin.isatty", lambda: has_terminal)
    error = click.Abort if has_terminal else click.UsageError
    with pytest.raises(error, match="This deletes 3 messages"):
        command.main(arguments, standalone_mode=False)
