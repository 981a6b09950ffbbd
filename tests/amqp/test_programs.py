"""Runs amqplib and the RabbitMQ Java client against three nodes."""

from __future__ import annotations

from tests.amqp.programs import amqplib_passes, java_passes


def test_amqplib_passes(urls, name) -> None:
    assert amqplib_passes(urls, name) == 6


def test_the_java_client_passes(urls, name) -> None:
    checks = ["work queue", "fanout", "direct", "topic", "rpc", "confirms", "headers"]
    assert java_passes(urls, name) == checks
