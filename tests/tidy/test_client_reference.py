"""The reference page of the Python client lists every error, option and public call."""

from __future__ import annotations

import inspect
import re

import quorumq
from quorumq import errors
from quorumq.testing import MemoryBroker
from tests.tidy.source import ROOT

TEXT = (ROOT / "docs/clients/python.md").read_text(encoding="utf-8")


def test_every_error_is_in_the_table_with_its_policy() -> None:
    rows = dict(re.findall(r"^\| `(\w+)` \|.*\| (.+ \| .+) \|$", TEXT, re.MULTILINE))
    for name, kind in inspect.getmembers(errors, inspect.isclass):
        if kind.__module__ != errors.__name__ or name.startswith("_") or name == "QuorumqError":
            continue
        retriable = "yes" if kind.retriable else "no"
        known = "yes" if kind.outcome_known else "no"
        known = "varies" if kind in (errors.DeliveryTimeout, errors.LeaseLost) else known
        assert rows.pop(name) == f"{retriable} | {known}", name
    assert not rows


def test_every_option_is_in_a_table_with_its_default() -> None:
    for method in (quorumq.Client.producer, quorumq.Client.reader, quorumq.Client.consumer):
        table = TEXT[TEXT.index(f"| `client.{method.__name__}(") :].split("\n\n")[0]
        rows = dict(re.findall(r"^\| `(\w+)` \| ([^|]+) \|", table, re.MULTILINE))
        for option in inspect.signature(method).parameters.values():
            if option.kind is not inspect.Parameter.KEYWORD_ONLY:
                continue
            told = rows.pop(option.name)
            shown = {"all": "None", "no limit": "None"}.get(told, told)
            default = shown.replace("`", "").replace(",", "").replace('"', "")
            assert str(option.default).removesuffix(".0") == default, option.name
        assert not rows, method.__name__


def test_every_public_call_is_listed() -> None:
    listed = TEXT[TEXT.index("## API summary") :]
    for kind in (
        quorumq.Client,
        quorumq.Producer,
        quorumq.Reader,
        quorumq.ReadBatch,
        quorumq.Consumer,
        quorumq.ConsumedRecord,
        MemoryBroker,
        quorumq.Admin,
        quorumq.Security,
    ):
        for name in vars(kind):
            if not name.startswith("_") and name not in quorumq.ConsumedRecord._fields:
                assert re.search(rf"\.{name}\b", listed), f"{kind.__name__}.{name}"
