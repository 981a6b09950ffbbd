"""Runs RabbitMQ's clients, Qpid JMS, Proton and rhea against three nodes."""

import re

import pytest

from tests.amqp10.programs import PROGRAMS, PYTHON
from tests.kafka.programs import output_of
from tests.tidy.source import ROOT

CHECKS = {
    "jms": "bodies queues topics requests transactions redelivery",
    **dict.fromkeys(("java", "go", "python"), "topology outcomes requests stream"),
    **dict.fromkeys(("proton", "rhea"), "bodies outcomes requests"),
}


@pytest.mark.parametrize("program", CHECKS)
def test_a_client_passes_its_checks(cluster, name, program):
    nodes = ",".join(node.amqp_endpoint for node in cluster.nodes.values())
    assert output_of(*PROGRAMS[program], "checks", nodes, name).split() == CHECKS[program].split()


def test_the_example_of_the_manual_runs(cluster):
    page = (ROOT / "docs/protocols/amqp10.md").read_text(encoding="utf-8")
    (source,) = re.findall(r"```python\n([^`]*)```", page)
    assert source.count("127.0.0.1:5672") == 1
    source = source.replace("127.0.0.1:5672", cluster.nodes[1].amqp_endpoint)
    assert output_of(*PYTHON, "-c", source) == "1\n"
