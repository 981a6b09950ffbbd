"""Deliberate bugs in the ownership of client ids, which the `mqtt` workload must detect."""

from __future__ import annotations

from jepsen.variants import Change, Variant

MQTT = (
    Variant(
        "endless-mqtt-lease",
        "A node that is cut off keeps serving its MQTT clients after its lease has ended.",
        ("--workload=mqtt", "--nemesis=partition:one-node", "--nodes=3", "--rate=200"),
        (
            Change(
                "node/messaging/mqtt/owners/lease.py",
                "        self._valid_until = asked_at + LEASE_S\n",
                "        self._valid_until = asked_at + 100 * LEASE_S\n",
            ),
            Change(
                "node/messaging/mqtt/owners/lease.py",
                "        ends_at = running_clock.time() + LEASE_S\n",
                "        ends_at = running_clock.time() + 100 * LEASE_S\n",
            ),
        ),
    ),
)
