"""Consumes a stream queue with Proton's filters, and compares the results with RabbitMQ's."""

import asyncio
import json
import subprocess
from pathlib import Path
from random import Random

import pytest

from node.protocols.amqp10.codec import encode
from tests.amqp.parity.rabbitmq import rabbitmq
from tests.amqp10.programs import PYTHON
from tests.integration.drains import amqp_channel
from tests.simulation.amqp10.stream_cases import CASES, MESSAGES, sql

_PROGRAM = (*PYTHON, Path(__file__).parent / "python/stream_filters.py")
# The property `raw` is left out, because LIKE on it is a documented difference.
_ATOMS = (
    "n",
    "s",
    "b",
    "[unit price]",
    "p.subject",
    "h.priority",
    "0",
    "1",
    "-7",
    "2.5",
    "'1'",
    "TRUE",
)
_FORMS = (
    *(f"{{}} {sign} {{}}" for sign in ("=", "<>", "<", ">=", "+", "-", "*", "/", "%", "AND", "OR")),
    *("NOT {}", "{} NOT IN ({}, 1)", "{} LIKE '%p%e'", "{} NOT LIKE '1%'"),
)


def selections(endpoint, queue, filters):
    with amqp_channel(f"amqp://{endpoint}") as channel:
        channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "stream"})
    given = {
        "messages": [one.hex() for one in MESSAGES],
        "filters": [encode(one).hex() for one in filters],
    }
    output = subprocess.check_output([*_PROGRAM, endpoint, queue], input=json.dumps(given).encode())
    return json.loads(output)


async def mismatches(endpoint, queue, cases):
    found = await asyncio.to_thread(selections, endpoint, queue, [one for one, _ in cases])
    return [(*case, bodies) for case, bodies in zip(cases, found, strict=True) if case[1] != bodies]


def expression(random, depth):
    if not depth:
        return random.choice(_ATOMS)
    text = random.choice(_FORMS).format(
        *(expression(random, random.randrange(depth)) for _ in "ab")
    )
    return f"({text})" if random.random() < 0.6 else text


async def test_proton_gets_what_its_filters_select(cluster, name):
    assert await mismatches(cluster.nodes[1].amqp_endpoint, name, CASES) == []


@pytest.mark.exhaustive
@pytest.mark.timeout(400)
async def test_rabbitmq_selects_the_same_also_with_random_conditions(cluster, name, tmp_path):
    filters = [sql(expression(Random(seed), 3)) for seed in range(400)]
    ours = await asyncio.to_thread(selections, cluster.nodes[1].amqp_endpoint, name, filters)
    assert len(set(ours)) > 8
    async with rabbitmq(tmp_path) as reference:
        assert await mismatches(reference, name, [*CASES, *zip(filters, ours, strict=True)]) == []
