"""The Python client's page lists every option, and `help()` describes every call and error."""

from __future__ import annotations

import ast
import inspect
import re

import quorumq
from quorumq import blocking, errors
from tests.tidy.source import ROOT

TEXT = (ROOT / "docs/clients/python.md").read_text(encoding="utf-8")


def test_every_error_has_a_docstring() -> None:
    classes = inspect.getmembers(errors, inspect.isclass)
    public = [kind for name, kind in classes if not name.startswith("_")]
    kinds = [kind for kind in public if issubclass(kind, errors.QuorumqError)]
    assert len(kinds) > 30
    assert [kind for kind in kinds if not kind.__doc__] == []


def test_every_public_call_has_a_docstring() -> None:
    classes = [kind for _, kind in inspect.getmembers(quorumq, inspect.isclass)]
    for _, kind in inspect.getmembers(blocking, inspect.isclass):
        if kind.__module__ == blocking.__name__ and not kind.__name__.startswith("_"):
            classes.append(kind)
    for kind in classes:
        for name, member in vars(kind).items():
            is_call = inspect.isfunction(member) or isinstance(member, property)
            if is_call and not name.startswith("_"):
                assert member.__doc__, f"{kind.__name__}.{name}"


def test_every_option_is_described_in_its_docstring() -> None:
    client = quorumq.Client
    for method in (client.producer, client.reader, client.consumer, client.transaction):
        parameters = inspect.signature(method).parameters.values()
        options = [option.name for option in parameters if option.default is not option.empty]
        section = inspect.getdoc(method).split("Args:")[1].split("\n\n")[0]
        described = re.findall(r"^    (\w+):", section, re.MULTILINE)
        assert sorted(described) == sorted(options), method.__name__


def test_the_page_has_the_defaults_of_the_code() -> None:
    rows = re.findall(r"^\| `client\.(\w+)` \| (.+) \|$", TEXT, re.MULTILINE)
    assert len(rows) == 4
    for method, cell in rows:
        parameters = inspect.signature(getattr(quorumq.Client, method)).parameters.values()
        defaults = {p.name: p.default for p in parameters if p.kind is p.KEYWORD_ONLY}
        shown = re.findall(r"`(\w+)=(.+?)`", cell)
        assert {name: ast.literal_eval(value) for name, value in shown} == defaults
