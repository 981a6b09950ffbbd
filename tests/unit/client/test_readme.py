"""The page of the client library: its examples run and print what it says, its tables are whole."""

from __future__ import annotations

import inspect
import re
import time
from pathlib import Path
from typing import Any

import quorumq
from quorumq import errors
from quorumq.testing import MemoryBroker
from tests.client_harness.backends import Harness, over_grpc
from tests.client_harness.examples import run_example

README = Path(__file__).resolve().parents[3] / "clients/python/README.md"
TEXT = README.read_text(encoding="utf-8")
EXAMPLE = re.compile(r"```python\n(.*?)```\n(?:\n```text\n(.*?)```)?", re.DOTALL)


def test_the_examples_do_what_the_page_says() -> None:
    async def scenario(harness: Harness) -> None:
        names: dict[str, Any] = {}
        harness.cluster.now_ms = int(time.time() * 1000)
        text = TEXT
        for number in range(3):  # where the page's nodes are
            text = text.replace(f"localhost:900{number + 1}", harness.backend.endpoint(number))
        examples = EXAMPLE.findall(text)
        assert len(examples) == text.count("```python") > 8
        for source, expected in examples:
            source = source.replace("asyncio.run(main())", "await main()")
            assert await run_example(source, names) == expected, source
            names.setdefault("client", await harness.client())

    over_grpc(scenario)


def test_every_error_is_in_the_table_with_its_policy() -> None:
    rows = dict(re.findall(r"^\| `(\w+)` \|.*\| (.+ \| .+) \|$", TEXT, re.MULTILINE))
    for name, kind in inspect.getmembers(errors, inspect.isclass):
        if kind.__module__ != errors.__name__ or name.startswith("_") or name == "QuorumqError":
            continue
        retriable = "yes" if kind.retriable else "no"
        known = "yes" if kind.outcome_known else "no"
        known = "it says" if kind in (errors.DeliveryTimeout, errors.LeaseLost) else known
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
    listed = TEXT[TEXT.index("## All calls") :]
    for kind in (
        quorumq.Client,
        quorumq.Producer,
        quorumq.Reader,
        quorumq.ReadBatch,
        quorumq.Consumer,
        quorumq.ConsumedRecord,
        MemoryBroker,
        quorumq.Admin,
    ):
        for name in vars(kind):
            if not name.startswith("_") and name not in quorumq.ConsumedRecord._fields:
                assert re.search(rf"\.{name}\b", listed), f"{kind.__name__}.{name}"
