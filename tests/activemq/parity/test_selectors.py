"""Compares random selectors with ActiveMQ's own parser, on messages that are stored as records."""

from __future__ import annotations

import subprocess
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from bench.compare.activemq_server import install_activemq
from node.base.filters.jms_fields import JmsFields, selector_lookup, write_fields
from node.base.filters.selector import Lookup, SelectorError, compile_selector
from quorumq.v1 import records_pb2 as pb
from tests.activemq.parity.random_selectors import SelectorGenerator, random_message
from tests.kafka.java_tools import JAVA
from tests.operations.programs import CACHE

ORACLE = Path(__file__).parents[1] / "java" / "src" / "SelectorOracle.java"
SELECTORS, MESSAGES = 10_000, 40
_JAVA_FLOATS = {"nan": "NaN", "inf": "Infinity"}


def _message_line(fields: JmsFields) -> str:
    headers = {
        "JMSMessageID": fields.message_id,
        "JMSCorrelationID": fields.correlation_id,
        "JMSType": fields.type,
        "JMSReplyTo": fields.reply_to,
        "JMSDestination": fields.destination,
        "JMSXGroupID": fields.group_id,
        "JMSXGroupSeq": fields.group_sequence,
        "JMSPriority": fields.priority,
        "JMSDeliveryMode": fields.is_persistent,
        "JMSTimestamp": fields.timestamp_ms,
        "JMSExpiration": fields.expires_at_ms,
    }
    present = {name: value for name, value in headers.items() if value is not None}
    words = ["message"]
    for name, value in (present | fields.properties).items():
        text = _JAVA_FLOATS.get(str(value), str(value)) if isinstance(value, float) else str(value)
        words.append(f"{name}:{type(value).__name__}:{text.encode().hex()}")
    return " ".join(words)


def _lookup(fields: JmsFields) -> Lookup:
    record = pb.Record()
    write_fields(record, fields)
    return selector_lookup(pb.Record.FromString(record.SerializeToString()))


def _results(text: str, lookups: list[Lookup]) -> str:
    try:
        selector = compile_selector(text)
    except SelectorError:
        return "invalid"
    return "".join("01"[selector.matches(lookup)] for lookup in lookups)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_random_selectors_give_the_same_results_as_in_activemq(seed: int) -> None:
    random = Random(seed)
    messages = [random_message(random) for _ in range(MESSAGES)]
    generator = SelectorGenerator(random)
    selectors = [generator.selector() for _ in range(SELECTORS)]
    lines = [*map(_message_line, messages), *(f"selector {s.encode().hex()}" for s in selectors)]

    command = [*JAVA, "-cp", install_activemq(CACHE), str(ORACLE)]
    output = subprocess.check_output(command, input="\n".join(lines), text=True, timeout=300)

    lookups = [_lookup(message) for message in messages]
    differences = [
        (text, theirs, ours)
        for text, theirs in zip(selectors, output.split(), strict=True)
        if (ours := _results(text, lookups)) != theirs.replace("E", "0")
    ]
    assert not differences, sorted(differences, key=lambda one: len(one[0]))[:10]
    counts = Counter(output.replace("invalid", "?"))
    assert counts["?"] > SELECTORS / 20
    assert counts["E"] > SELECTORS * MESSAGES / 200
    assert min(counts["0"], counts["1"]) > SELECTORS * MESSAGES / 5
