"""What can be wrong about producers, leases and dead letters."""

from __future__ import annotations

from jepsen.variants import Change, Variant

_OFTEN = "--set=checkpoint_entries_max=200"  # a run is short
_UPDATES, _QUEUES = "node/partition/queues/update_applier.py", "node/partition/queues/registry.py"

DELIVERY = (
    Variant(
        "checkpoint-lacks-producers",
        "A checkpoint does not say what producers have stored: repeats are new after a restart.",
        (_OFTEN, "--nemesis=kill:one"),
        (
            Change(
                "node/partition/partition.py",
                "            segments += table.freeze()\n",
                "            segments += [] if table is self.producers else table.freeze()\n",
            ),
        ),
    ),
    Variant(
        "older-epoch-writes",
        "A producer whose name was opened elsewhere may go on.",
        ("--workload=producer-restart", "--nemesis=kill:one"),
        (
            Change(
                "node/partition/producers.py",
                "        if sequence.epoch != known.epoch:\n",
                "        if sequence.epoch > known.epoch:\n",
            ),
        ),
    ),
    Variant(
        "any-older-offset",
        "An append that demands an offset is also stored at a later one.",
        ("--workload=compare-and-append", "--nemesis=kill:one"),
        (
            Change(
                "node/partition/appending.py",
                "if expected is not None and expected != machine.next_offset:",
                "if expected is not None and expected > machine.next_offset:",
            ),
        ),
    ),
    Variant(
        "leases-twice",
        "A record that came back is leased, and can be leased again.",
        ("--workload=queue", "--nemesis=kill:leaders"),
        (
            Change(
                _UPDATES,
                "        queue.waiting.remove(source, row, bits)\n        queue.bypass_group",
                "        queue.bypass_group",
            ),
        ),
    ),
    Variant(
        "settles-lost-leases",
        "A consumer that lost its lease is told that the record is settled.",
        ("--workload=queue", "--client=stubs", "--nemesis=kill:leaders"),
        (
            Change(
                "node/partition/queues/lease_outcomes.py",
                "SettlementOutcome.LEASE_LOST if was_issued else SettlementOutcome.NOT_FOUND",
                "SettlementOutcome.SETTLED",
            ),
        ),
    ),
    Variant(
        "checkpoint-lacks-settlements",
        "A checkpoint knows of settled records only up to the first one that is not.",
        (_OFTEN, "--workload=queue", "--nemesis=kill:all"),
        (
            Change(
                _QUEUES,
                "positions = queue.settled.floor, queue.cursor,",
                "positions = queue.settled.floor, queue.settled.floor,",
            ),
            Change(_QUEUES, '    frozen += queue.settled.freeze(prefix + b"settled/")\n', ""),
        ),
    ),
    Variant(
        "dead-letters-twice",
        "A dead letter that is sent again, as after a change of leader, is stored again.",
        ("--workload=dead-letter", "--nemesis=kill:leaders"),
        (
            Change(
                "node/partition/dead_letters.py",
                "if origin.bits else origin.number <= last):\n",
                "if origin.bits else False):\n",
            ),
        ),
    ),
    Variant(
        "confirms-early",
        "The AMQP listener confirms a message before it is stored.",
        ("--workload=amqp", "--nemesis=power-loss-all"),
        (
            Change(
                "node/protocols/amqp/publishing.py",
                "        self._publisher.add((message,), tag)\n",
                "        self._publisher.add((message,), None)\n"
                "        self._publisher.on_answers = lambda *_: None\n"
                "        self._answer([tag], [None])\n",
            ),
        ),
    ),
)
