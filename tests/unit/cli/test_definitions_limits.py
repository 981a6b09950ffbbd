"""A file that is uploaded to a node cannot make the parser do much more than its size suggests."""

import json
import tracemalloc

import pytest

from node.definitions.parse.document import parse
from node.definitions.parse.limits import Limits
from node.definitions.source import DefinitionsSource
from node.protocols.rabbitmq_json.items import InvalidDefinitions


def multiplied(first, levels):
    lines = [f"x-0: &a0 {first}"]
    lines += [f"x-{n + 1}: &a{n + 1} [{', '.join([f'*a{n}'] * 10)}]" for n in range(levels)]
    return "\n".join(lines)


def chained(length):
    links = (f"x-{n + 1}: &a{n + 1} {{<<: *a{n}}}" for n in range(length))
    return "\n".join(["x-0: &a0 {name: a}", *links, f"queues: [*a{length}]"])


POLICY = {"name": "a", "pattern": r"(?:\B){6000}"}
REFUSED = {
    "aliases": (multiplied("x", 6), "line 7: more than 500,000 values"),
    "aliases of a long text": (multiplied("x" * 10_000, 4), "line 5: more than 16,777,216 char"),
    "merges of merges": (chained(600), "more than 40 levels"),
    "JSON": (json.dumps({"vhosts": [[]] * 300_000}), "more than 500,000 values"),
    "patterns": (f"policies: [&a {POLICY}{', *a' * 2_000}]", "more than 2,000 policies"),
    "patterns of RabbitMQ": (
        json.dumps({"rabbit_version": "4", "policies": [POLICY | {"definition": {}}] * 2_001}),
        "more than 2,000 policies",
    ),
    "a long name above many values": (
        f"exchanges: [{{name: a, arguments: {{? {'x' * 50_000}: [{'no,' * 3_000}]}}}}]\nz:",
        "line 2: z: is unknown",
    ),
}


@pytest.mark.parametrize("case", REFUSED)
def test_an_upload_is_refused_before_it_takes_much_memory(case):
    text, problem = REFUSED[case]
    tracemalloc.start()
    try:
        with pytest.raises(InvalidDefinitions, match=problem):
            DefinitionsSource.parse(text.encode(), "file", is_uploaded=True)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 16 << 20


def test_a_command_accepts_what_is_too_large_for_an_upload():
    source = DefinitionsSource.parse(
        f"{multiplied('x', 6)}\nqueues: [{{name: a}}]".encode(), "file"
    )
    assert [item.name for item in source.content.lines] == ["a"]


def test_an_alias_counts_as_what_it_stands_for():
    text = b"[&a [ab, cd], *a]"
    assert parse(text, Limits(values=7, characters=8)).plain() == [["ab", "cd"]] * 2
    for limits in Limits(values=6, characters=8), Limits(values=7, characters=7):
        with pytest.raises(InvalidDefinitions, match="line 1: more than"):
            parse(text, limits)
