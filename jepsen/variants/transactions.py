"""Deliberate bugs in transactions, which the `bank` workload must detect."""

from __future__ import annotations

from jepsen.variants import Change, Variant

_BANK = "--workload=bank"
_DRIVER = "node/messaging/transactions/driver.py"

TRANSACTIONS = (
    Variant(
        "reads-open-records",
        "A reader is not stopped at the last stable offset.",
        (_BANK, "--nemesis=kill:one"),
        (
            Change(
                "node/log/read/local.py",
                "machine.visible_end if cursor.includes_uncommitted else machine.stable_offset\n",
                "machine.next_offset\n",
            ),
        ),
    ),
    Variant(
        "failover-skips-markers",
        "A commit is not sent by a new coordinator, nor to a partition that is electing a leader.",
        (_BANK, "--nemesis=kill:leader", "--rate=6000"),
        (
            Change(
                _DRIVER,
                "        self._exists = asyncio.Event()\n",
                "        self._exists = asyncio.Event()\n        self._terms = {}\n",
            ),
            Change(
                _DRIVER,
                "            reply = await propose(local, _stamped(local, command))\n",
                "            if local.store.machine.coordinator.due_ms.get(command.key) != 0:\n"
                "                self._terms[command.key] = local.store.leader_term\n"
                "            reply = await propose(local, _stamped(local, command))\n",
            ),
            Change(
                _DRIVER,
                "        async def tell(group_id: int) -> bool:\n",
                "        if commit and self._terms.get(key) != local.store.leader_term:\n"
                "            return True\n"
                "        group_ids = list(filter(self.router.reaches_leader, group_ids))\n\n"
                "        async def tell(group_id: int) -> bool:\n",
            ),
        ),
    ),
    Variant(
        "acks-not-prepared",
        "A transaction checks the leases of its acknowledgements, but does not prepare them.",
        (_BANK, "--nemesis=kill:one"),
        (
            Change(
                "node/partition/transaction_steps.py",
                "        prepared_acks.prepare(queue, transaction, one)\n",
                "",
            ),
        ),
    ),
    Variant(
        "abort-keeps-records",
        "An abort leaves its records readable.",
        (_BANK, "--client=confluent-kafka", "--nemesis=kill:one"),
        (
            Change(
                "node/partition/transaction_steps.py",
                "            remove_records(machine, ended.ranges())\n",
                "            pass\n",
            ),
        ),
    ),
)
