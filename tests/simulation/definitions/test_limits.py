"""The check of a file refuses the same item as the limits of the catalog would."""

import sys
from contextlib import contextmanager

import pytest

from node.definitions.preview import trial
from node.definitions.source import DefinitionsSource
from tests.simulation.definitions.harness import as_root

pytestmark = pytest.mark.longer

DEDICATED = "storage: {placement: dedicated}"
SCHEDULE = f"queue: a, cron: 0 3 * * *, record: {{value: {'v' * 2_000}}}"
BINDING = f"source: amq.headers, queue: a, arguments: {{text: {'v' * 600}}}"
# Each case has a limit, its value, and a file whose last line exceeds it.
CASES = {
    "subscriptions": (
        "SUBSCRIPTIONS_MAX",
        2,
        f"""topics: [{{name: log}}, {{name: free, placement: shared}}]
        queues: [{{name: a}}, {{name: b, {DEDICATED}}}]
        mappings: [{{topic_filter: a, topic: log}}]
        subscriptions: [{{name: x, topic: free}}, {{name: x, topic: a}}, {{name: x, topic: log}},
        {{name: y, topic: log}}]""",
    ),
    "streams": (
        "STREAMS_MAX",
        1,
        """queues: [{name: a, type: stream}]
        mappings: [{topic_filter: a, exchange: amq.topic}]""",
    ),
    "bindings to a queue": (
        "BINDINGS_PER_END_MAX",
        1,
        """queues: [{name: a}, {name: b}]
        bindings: [{source: amq.direct, queue: a}, {source: amq.fanout, queue: b},
        {source: amq.topic, queue: a}]""",
    ),
    "bytes of bindings": (
        "ALL_BINDINGS_BYTES_MAX",
        1_000,
        f"""queues: [{{name: a}}]
        bindings: [{{{BINDING}}},
        {{routing_key: other, {BINDING}}}]""",
    ),
    "objects": (
        "OBJECTS_MAX",
        4,
        f"""queues: [{{name: a}}, {{name: b, {DEDICATED}}}]
        policies: [{{name: p, pattern: x, settings: {{length_max: 1}}}}]
        schedules: [{{name: s, {SCHEDULE}}}]
        mappings: [{{topic_filter: a, exchange: amq.topic, direction: in}},
        {{topic_filter: b, exchange: amq.topic, direction: in}},
        {{topic_filter: a, exchange: amq.fanout, direction: in}}]""",
    ),
    "bytes of objects": (
        "ALL_OBJECTS_BYTES_MAX",
        3_000,
        f"""queues: [{{name: a}}]
        schedules: [{{name: s, {SCHEDULE}}},
        {{name: t, {SCHEDULE}}}]""",
    ),
}


@contextmanager
def lowered(limit, value):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trial, "CHECKED_CALLS_MAX", 2)
        for name, module in list(sys.modules.items()):
            if name.startswith("node.store.metadata") and hasattr(module, limit):
                patch.setattr(module, limit, value)
        yield


@pytest.mark.parametrize("case", CASES)
def test_the_item_that_exceeds_a_limit_is_named_in_advance(case, monkeypatch, tmp_path):
    limit, value, text = CASES[case]
    lines = [line.strip() for line in text.splitlines()]
    source = DefinitionsSource.parse("\n".join(lines).encode(), "file")

    async def scenario(root):
        catalog = root.cluster.nodes[1].broker.catalog
        used = {"OBJECTS_MAX": len(catalog.objects), "ALL_OBJECTS_BYTES_MAX": catalog.object_bytes}
        with lowered(limit, used.get(limit, 0) + value):
            checked = await source.compare(root.client)
            (refusal,) = (await source.apply(root.client, checked)).problems
        assert "QUOTA" in refusal
        (foreseen,) = checked.problems
        assert foreseen.startswith(f"file: line {len(lines)}: ")
        assert "QUOTA" in foreseen

    as_root(scenario)(monkeypatch, tmp_path)
