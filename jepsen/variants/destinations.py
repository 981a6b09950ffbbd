"""Deliberate bugs in receipts, which the `stomp`, `openwire` and `amqp10` workloads must detect."""

from __future__ import annotations

from jepsen.variants import Change, Variant

_OPTIONS = ("--nemesis=power-loss-all", "--rate=600")

DESTINATIONS = (
    Variant(
        "receipt-before-send",
        "The STOMP listener sends the receipt for a SEND before the message is stored.",
        ("--workload=stomp", *_OPTIONS),
        (
            Change(
                "node/protocols/activemq/stomp/session.py",
                "        return self.client.send(message, answer.finish, transaction=",
                "        answer.finish()\n"
                "        return self.client.send(message, answer.finish, transaction=",
            ),
        ),
    ),
    Variant(
        "receipt-before-ack",
        "The STOMP listener sends the receipt for an ACK before the message is settled.",
        ("--workload=stomp", *_OPTIONS),
        (
            Change(
                "node/protocols/activemq/stomp/answers.py",
                "            self._settlements += 1\n",
                "            pass\n",
            ),
        ),
    ),
    Variant(
        "response-before-send",
        "The OpenWire listener responds to a send before the message is stored.",
        ("--workload=openwire", *_OPTIONS),
        (
            Change(
                "node/protocols/activemq/openwire/broker_writer.py",
                "        self._backlog = self._client.send(\n            message, reply.report, ",
                "        report = reply.report\n"
                "        if reply.command_id is not None and reply.transaction is None:\n"
                "            reply.report(None)\n"
                "            report = lambda failure: None\n"
                "        self._backlog = self._client.send(\n            message, report, ",
            ),
        ),
    ),
    Variant(
        "accepted-before-send",
        "The AMQP 1.0 listener accepts a message before it is stored.",
        ("--workload=amqp10", *_OPTIONS),
        (
            Change(
                "node/protocols/amqp10/incoming.py",
                "        if self.passing is not None:\n            self._postpone(",
                "        if transaction is None and isinstance(self.attach.target, p.Target):\n"
                "            self.settle([delivery], p.ACCEPTED)\n"
                "            delivery = PRESETTLED\n"
                "        if self.passing is not None:\n            self._postpone(",
            ),
        ),
    ),
)
