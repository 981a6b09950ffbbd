"""Tests that the answer to an import's question covers only the losses that were shown."""

import click
import pytest

from node.cli.framework.failures import CommandFailed
from node.cli.resources import imports
from node.definitions.plan.planner import Item, Loss, Planner
from node.definitions.rabbitmq.export import Export
from node.definitions.source import DefinitionsSource, Outcome
from quorumq.v1.policies_pb2 import PolicyImpact


def trial_that_deletes(count):
    loss = Loss(f"deletes {count} messages", PolicyImpact(deleted_messages=count))
    losses = [(Item("policy", "/", "short"), loss)]
    return Outcome(Export(), Planner(is_dry_run=True, may_lose=lambda _: True, losses=losses))


def test_an_import_is_refused_if_its_loss_grows_during_the_question(monkeypatch):
    trials = map(trial_that_deletes, (3, 43))
    monkeypatch.setattr(imports, "run", lambda _compare: next(trials))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: True)
    source = DefinitionsSource(Export(), is_import=True)
    imports._confirm_losses(source, trial_that_deletes(3), yes=False)
    with pytest.raises(CommandFailed, match="nothing was changed"):
        imports._confirm_losses(source, trial_that_deletes(3), yes=False)
