"""Tests the advice that `quorumq queue` adds to an error."""

import pytest
from click.testing import CliRunner

from node.cli.framework import failures
from node.cli.framework.session import failed
from node.cli.resources import queues
from node.messaging.queues.handle import Emptiness, deletion_refusal
from node.messaging.queues.transient.owner import QueueLocked
from quorumq.errors import from_message
from quorumq.v1 import queues_pb2 as pb

IN_USE = deletion_refusal(
    pb.DeleteQueueRequest(if_unused=True), pb.QueueInfo(consumers=1), Emptiness()
)


@pytest.mark.parametrize("verb", ["delete", "purge"])
@pytest.mark.parametrize(("refusal", "has_hint"), [(QueueLocked("q"), True), (IN_USE, False)])
def test_force_is_suggested_only_where_it_helps(monkeypatch, verb, refusal, has_hint):
    def change(_work):
        raise failed(from_message(refusal.error), changes=True)

    monkeypatch.setattr(queues, "change", change)
    monkeypatch.setattr(queues, "warn_of_deletion", lambda *_, **__: None)
    failure = CliRunner().invoke(queues.command, [verb, "q", "--yes"]).exception
    assert failure.exit_code == failures.REFUSED
    assert ("--force" in failure.message) == has_hint
