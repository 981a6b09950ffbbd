"""Runs the checks that are written for amqplib, the RabbitMQ Java client and Spring AMQP."""

from __future__ import annotations

from pathlib import Path

from tests.kafka.java_tools import JAVA
from tests.kafka.programs import output_of

_FOLDER = Path(__file__).parent
_JAVA = (*JAVA, "-cp", f"{_FOLDER}/build/classes:{_FOLDER}/build/jars/*")


def amqplib_passes(urls: list[str], name: str, **variables: str) -> int:
    """Returns the number of tests that passed."""
    command = ("node", "--test-reporter=tap", _FOLDER / "javascript/amqplib.test.js")
    shown = output_of(*command, AMQP_URLS=",".join(urls), AMQP_NAME=name, **variables)
    return sum(line.startswith("ok ") and "SKIP" not in line for line in shown.splitlines())


def java_passes(urls: list[str], name: str, **variables: str) -> list[str]:
    """Returns the names of the checks that passed."""
    return output_of(*_JAVA, "AmqpChecks", ",".join(urls), name, **variables).splitlines()


def spring_receives(url: str, name: str) -> list[str]:
    """Returns each body that a delayed exchange delivered, with its delay."""
    return output_of(*_JAVA, "SpringChecks", url, name).splitlines()
