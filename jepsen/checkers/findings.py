"""What checkers say of a history."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace

EXAMPLES_MAX = 20  # of one kind; the others are counted

KINDS = {
    "lost": "An acknowledged record is in no replica, or a stored one was never delivered.",
    "vanished": "A client read a record that no replica has.",
    "aborted-read": "A record is stored or was read although its write failed or was aborted.",
    "duplicated": "A record is stored more than once.",
    "unexpected": "A record appeared that no client sent.",
    "offset-changed": "Different records were observed at the same offset.",
    "diverged": "Replicas of a partition differ.",
    "reordered": "Records are stored out of their producer's send order.",
    "late-overtakes": "A record is stored before one that was acknowledged before it was sent.",
    "poll-back": "A reader's offset repeated or moved backwards.",
    "poll-skip": "A reader skipped a stored record.",
    "wrong-offset": "A record was not stored at its expected offset.",
    "fenced-write": "A producer stored a record after its name had been opened elsewhere.",
    "wrong-sequence": "A reopened producer received an incorrect last sequence.",
    "not-linearizable": "The history of a register is not linearizable.",
    "redelivered-settled": "A record was delivered again after it was settled.",
    "redelivered-held": "A record was redelivered while a live consumer held its lease.",
    "key-order": "A record was delivered before an older one with its key was settled.",
    "partition-order": "A record was delivered before an older one of its partition.",
    "rejected": "A valid request in another protocol received an error that clients do not retry.",
    "id-order": "The ids of a Redis stream did not rise.",
    "id-changed": "Different entries were observed with the same id.",
    "stale-read": "A read missed an entry that was acknowledged before it began.",
    "partial": "Only some of the entries of a MULTI were stored.",
    "claimed-twice": "Two consumers won the claim of the same idle entry.",
    "inherited": "A queue or stream has a message of a deleted one with the same name.",
    "commit-lost": "A group's committed offset was lost or moved backwards.",
    "two-owners": "A partition had two live members of a group, or a client id two connections.",
    "session-lost": "A persistent MQTT session was missing when its client returned.",
    "removed-unsettled": "Compaction removed a record that a queue had not settled.",
    "tombstone-early": "Compaction removed a tombstone before its retention had passed.",
    "resurrected": "A deleted key has a value again, because only its tombstone was removed.",
    "early": "A record was delivered before it was due.",
    "dead-lettered-twice": "A record was dead-lettered more than once.",
    "dead-lettered-settled": "A settled record was dead-lettered.",
    "dead-lettered-undelivered": "A record was dead-lettered without a delivery.",
    "dead-lettered-never": "A dead-lettered record is missing from the dead-letter topic.",
    "torn": "Only some of a transaction's records are stored.",
    "processed-twice": "Two committed transactions consumed the same record.",
    "unbalanced": "Transfers between accounts created or destroyed money.",
    "stuck": "A step into or out of a full disk did not end, although no fault was active.",
    "delayed": "A light client waited too long, although no fault was active.",
    "held-up": "A node with a slow or hanging disk held up the clients of other nodes.",
    "not-back": "A node did not return by itself when its disk worked again.",
    "disturbed": "A light client saw an error other than the closing of a stopping node's link.",
    "unhealthy": "`cluster health --strict` failed while all nodes were running.",
    "listed-down": "A listing called a queue down that had a majority.",
    "exception": "A node logged an exception that is not a failure of its storage.",
}


@dataclass(frozen=True)
class Anomaly:
    """`events`: indexes in the history that show it."""

    kind: str
    text: str
    events: tuple[int, ...]


class Findings:
    """Anomalies, and reasons why something can not be said. `counts`: of all anomalies by kind;
    `operations`: of all events of clients by `f` and type."""

    def __init__(self) -> None:
        self.examples: list[Anomaly] = []
        self.counts: Counter[str] = Counter()
        self.doubts: list[str] = []
        self.operations: Counter[tuple[str, str]] = Counter()

    def add(self, kind: str, text: str, *events: int) -> None:
        """An event below 0 is one that did not happen."""
        assert kind in KINDS, kind
        self.counts[kind] += 1
        if self.counts[kind] <= EXAMPLES_MAX:
            self.examples.append(Anomaly(kind, text, tuple(sorted(e for e in events if e >= 0))))

    def doubt(self, text: str) -> None:
        self.doubts.append(text)

    def include(self, other: Findings, label: str = "") -> None:
        """Adds other findings, with `label` before each text."""
        self.examples += [replace(found, text=label + found.text) for found in other.examples]
        self.doubts += [label + doubt for doubt in other.doubts]
        self.counts += other.counts
        self.operations += other.operations

    @property
    def verdict(self) -> str:
        """valid, invalid or unknown. What was found holds even where something else is in doubt."""
        if self.counts:
            return "invalid"
        return "unknown" if self.doubts else "valid"
