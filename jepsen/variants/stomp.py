"""Deliberate bugs in receipts, which the `stomp` workload must detect."""

from __future__ import annotations

from jepsen.variants import Change, Variant

_OPTIONS = ("--workload=stomp", "--nemesis=power-loss-all", "--rate=600")

STOMP = (
    Variant(
        "receipt-before-send",
        "The STOMP listener sends the receipt for a SEND before the message is stored.",
        _OPTIONS,
        (
            Change(
                "node/protocols/activemq/stomp/session.py",
                "            return self.client.send(message, answer.finish)\n",
                "            answer.finish()\n"
                "            return self.client.send(message, answer.finish)\n",
            ),
        ),
    ),
    Variant(
        "receipt-before-ack",
        "The STOMP listener sends the receipt for an ACK before the message is settled.",
        _OPTIONS,
        (
            Change(
                "node/protocols/activemq/stomp/answers.py",
                "            self._settlements += 1\n",
                "            pass\n",
            ),
        ),
    ),
)
