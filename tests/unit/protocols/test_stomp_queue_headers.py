"""Checks which of RabbitMQ's queue headers a STOMP frame applies, and which it reports."""

from node.protocols.activemq.stomp.queue_headers import queue_settings


def test_an_overflow_mode_is_reported_and_leaves_the_other_headers_in_force():
    limit, overflow = {"x-max-length": "9"}, {"x-overflow": "reject-publish"}
    assert queue_settings(limit | overflow) == (queue_settings(limit).config, ("x-overflow",))
    assert queue_settings(overflow) == (None, ("x-overflow",))
