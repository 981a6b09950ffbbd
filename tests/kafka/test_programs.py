"""Runs kcat, the franz-go program and the example."""

from __future__ import annotations

import json
import shutil
import sys

import pytest

from tests.kafka.java_tools import BUILD
from tests.kafka.programs import output_of
from tests.tidy.source import ROOT


@pytest.fixture
def kcat(cluster):
    assert shutil.which("kcat"), "install kcat first, for example with `apt-get install kcat`"
    command = ("kcat", "-b", cluster.kafka_bootstrap)
    return lambda arguments, text="": output_of(*command, *arguments.split(), text=text)


def test_kcat_lists_produces_and_consumes(kcat, name) -> None:
    codecs = ("none", "gzip", "snappy", "lz4", "zstd")
    for codec in codecs:
        kcat(f"-P -t {name} -K : -H h=1 -X compression.codec={codec}", f"{codec}:{'v' * 500}\n")
    metadata = json.loads(kcat(f"-L -J -t {name}"))
    assert (len(metadata["brokers"]), len(metadata["topics"][0]["partitions"])) == (3, 1)
    shown = kcat(rf"-C -t {name} -e -f %o,%k,%h,%S\n")
    assert shown.split() == [f"{offset},{codec},h=1,500" for offset, codec in enumerate(codecs)]
    assert kcat(rf"-C -t {name} -o -2 -e -f %k\n").split() == ["lz4", "zstd"]
    assert kcat(f"-Q -t {name}:0:1") == f"{name} [0] offset 0\n"


def test_kcat_resumes_in_a_group(kcat, name) -> None:
    for lines in ("a\nb\n", "c\n"):
        kcat(f"-P -t {name}", lines)
        assert kcat(f"-G {name} -X auto.offset.reset=earliest -e {name}") == lines


def test_franz_go_passes(cluster) -> None:
    arguments = ("-test.v", "-test.parallel=4")
    shown = output_of(BUILD / "franz-go", *arguments, KAFKA_BOOTSTRAP=cluster.kafka_bootstrap)
    assert shown.count("--- PASS") == 5


def test_the_example_crosses_three_protocols(cluster) -> None:
    node = cluster.nodes[1]
    program = ROOT / "clients/examples/protocols/orders.py"
    addresses = ("--kafka", node.kafka_endpoint, "--sqs", node.sqs_url, "--grpc", cluster.servers)
    assert output_of(sys.executable, program, *addresses).splitlines() == [
        "Kafka stored offsets [0, 1, 2]",
        "SQS charged ['2 teapots', '5 cups']",
        "SQS gave up on '0 kettles'",
        "gRPC replays 0: customer-7 ordered 2 teapots",
        "gRPC replays 1: customer-8 ordered 0 kettles",
        "gRPC replays 2: customer-7 ordered 5 cups",
    ]
