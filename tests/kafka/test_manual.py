"""Checks the examples and the tables of docs/protocols/kafka.md."""

from __future__ import annotations

import re

from confluent_kafka.admin import ConfigResource

from tests.client_harness.examples import run_example
from tests.kafka.confluent import result
from tests.tidy.source import ROOT

PAGE = (ROOT / "docs/protocols/kafka.md").read_text(encoding="utf-8")


async def test_the_examples_print_the_documented_output(cluster) -> None:
    examples = re.findall(r"```python\n(.*?)```\n\n```text\n(.*?)```", PAGE, re.DOTALL)
    assert len(examples) == 2
    for source, expected in examples:
        assert "127.0.0.1:9092" in source
        program = source.replace("127.0.0.1:9092", cluster.kafka_bootstrap)
        assert await run_example(program, {}) == expected


def test_a_new_topic_has_the_documented_defaults(kafka, name) -> None:
    rows = re.findall(r"^\| `([a-z.]+)` \| `?([\w-]+)`? \|", PAGE, re.MULTILINE)
    assert len(rows) == 7
    kafka.create(name)
    configs = result(kafka.admin.describe_configs([ConfigResource("topic", name)]))
    assert [(key, configs[key].value) for key, _ in rows] == rows
