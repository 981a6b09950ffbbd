"""Runs the example of docs/protocols/mqtt.md. A comment gives the line that it prints."""

from __future__ import annotations

import re

from tests.kafka.programs import output_of
from tests.tidy.source import ROOT


def test_the_commands_print_what_the_page_says(cluster):
    page = (ROOT / "docs/protocols/mqtt.md").read_text(encoding="utf-8")
    (script,) = re.findall(r"^```sh\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    ports = (node.mqtt_endpoint.split(":")[1] for node in cluster.nodes.values())
    script, count = re.subn("-p 1883", lambda _: f"-p {next(ports)}", script)
    assert count == len(script.splitlines())
    assert output_of("sh", "-ec", script).splitlines() == re.findall(r"  # (.+)", script)
