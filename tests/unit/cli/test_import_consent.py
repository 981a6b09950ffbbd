"""Tests that the answer to an import's question covers only the losses that were shown."""

import click
import pytest

from node.cli.framework.failures import CommandFailed
from node.cli.resources import imports
from node.definitions.rabbitmq.report import ImportItem


def test_an_import_is_refused_if_its_loss_changes_during_the_question(monkeypatch):
    item = ImportItem("policy", "/", "short")
    trials = ([(item, f"deletes {count} messages")] for count in (3, 3, 3, 43))
    monkeypatch.setattr(imports, "_losses_of", lambda _plan, _previews: next(trials))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: True)
    assert imports._confirmed_losses(None, {}, yes=False) == {item}
    with pytest.raises(CommandFailed, match="nothing was changed"):
        imports._confirmed_losses(None, {}, yes=False)
