"""Runs amqplib, the RabbitMQ Java client and Spring AMQP against three nodes."""

from __future__ import annotations

from tests.amqp.programs import amqplib_passes, java_passes, spring_receives


def test_amqplib_passes(urls, name) -> None:
    assert amqplib_passes(urls, name) == 6


def test_the_java_client_passes(urls, name) -> None:
    checks = ["work queue", "fanout", "direct", "topic", "rpc", "confirms", "headers"]
    assert java_passes(urls, name) == checks


def test_spring_amqp_uses_a_delayed_exchange(urls, name) -> None:
    assert spring_receives(urls[0], name) == ["prompt null", "delayed 1000"]
