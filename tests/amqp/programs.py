"""Runs the checks that are written for amqplib and for the RabbitMQ Java client."""

from __future__ import annotations

from pathlib import Path

from tests.kafka.java_tools import JAVA
from tests.kafka.programs import output_of

_FOLDER = Path(__file__).parent


def amqplib_passes(urls: list[str], name: str, **variables: str) -> int:
    """Returns the number of tests that passed."""
    command = ("node", "--test-reporter=tap", _FOLDER / "javascript/amqplib.test.js")
    shown = output_of(*command, AMQP_URLS=",".join(urls), AMQP_NAME=name, **variables)
    return sum(line.startswith("ok ") and "SKIP" not in line for line in shown.splitlines())


def java_passes(urls: list[str], name: str, **variables: str) -> list[str]:
    """Returns the names of the checks that passed."""
    classes = f"{_FOLDER}/build/classes:{_FOLDER}/build/jars/*"
    command = (*JAVA, "-cp", classes, "AmqpChecks", ",".join(urls), name)
    return output_of(*command, **variables).splitlines()
