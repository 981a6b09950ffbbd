"""What a report shows of a run, in numbers: one pass through its history."""

from __future__ import annotations

import json
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from jepsen.history import NEMESIS, HistoryEvent, read_history

WRITES = (
    "send",
    "enqueue",
    "append",
    "write",
    "cas",
    "sqs-send",
    "amqp-publish",
    "transact",
    "redis-add",
    "reuse-add",
    "inbox-send",
    "mqtt-publish",
)
LAST_LOOK = ("drain", "bank-close", "read-replica")
SLICE_S = 0.5
SLICES_MAX = 400
GAP_S_MIN = 0.05
ENDING_NODES = ("kill", "power-loss", "wipe")
REPAIRED = ("wipe", "corrupt", "membership")  # healed when every partition has all of its replicas
LASTING_S = 10.0  # a partition of the network in which leaders have to stay in their places


@dataclass
class Fault:
    """In seconds of the run. `began`: when it was begun, `lasts_from`: when it was there, `ended`:
    when it was healed, `recovered`: when the nodes that it had ended served again."""

    name: str
    began: float
    lasts_from: float = -1.0
    ended: float = -1.0
    recovered: float = -1.0
    what: object = None

    @property
    def nodes(self) -> list[int]:
        """That it hit, if it was some nodes: a partition names all of them in their places."""
        what = self.what
        if isinstance(what, dict) and "shape" not in what:
            what = what.get("nodes")
        return [node for node in what if isinstance(node, int)] if isinstance(what, list) else []

    def overlaps(self, other: Fault) -> bool:
        return self.began <= other.recovered and other.began <= self.recovered


@dataclass(frozen=True)
class Gap:
    """Somebody waited for a partition, and nobody got an acknowledgement from it."""

    partition: int
    began: float
    ended: float

    @property
    def seconds(self) -> float:
        return self.ended - self.began


@dataclass(frozen=True)
class Reign:
    """A node led a group, as far as nodes said. `group`: topic/partition, or the controller."""

    group: str
    node: int
    term: int
    began: float
    ended: float


@dataclass
class Steadiness:
    """Of the leaders while a kind of fault lasted, `seconds` in all. `settled_s`: how long after
    its begin the last change came, each time; `new_terms`: by group."""

    seconds: float = 0.0
    settled_s: list[float] = field(default_factory=list)
    new_terms: Counter[str] = field(default_factory=Counter)

    @property
    def new_terms_a_minute(self) -> float:
        """Of the group that had most."""
        return max(self.new_terms.values(), default=0) * 60 / self.seconds


@dataclass
class Slice:
    """A part of the run. `ends`: how many operations were written, settled, fail or info;
    `latencies` in ms, of what was written."""

    ends: Counter[str] = field(default_factory=Counter)
    latencies: array[float] = field(default_factory=lambda: array("f"))

    def add(self, other: Slice) -> None:
        self.ends += other.ends
        self.latencies += other.latencies


class RunFigures:
    """`slices` by number; `latencies` by `f`; `events` are those that were asked for."""

    def __init__(self, wanted: Iterable[int]) -> None:
        self.began = self.ended = 0.0
        self.looked_from = -1.0  # when the last look began
        self.slice_s = SLICE_S
        self.slices: dict[int, Slice] = {}
        self.latencies: dict[str, array[float]] = {}
        self.faults: list[Fault] = []
        self.node_ends: list[tuple[float, object]] = []  # that nobody had asked for
        self.gaps: list[Gap] = []
        self.events: dict[int, HistoryEvent] = dict.fromkeys(wanted, HistoryEvent())
        self._invoked: dict[int | str, tuple[float, int | None]] = {}  # by process
        self._waiting: dict[int, int] = {}  # partition -> open operations
        self._since: dict[int, float] = {}  # partition -> how long somebody waits
        self._acked: dict[int, float] = {}  # partition -> the last acknowledgement

    def read(self, history: Iterable[HistoryEvent]) -> None:
        for event in history:
            now = event["time"] / 1e9
            self.began = self.began or now
            self.ended = max(self.ended, now)
            if event["index"] in self.events:
                self.events[event["index"]] = event
            if event["process"] == NEMESIS:
                self._see_fault(event, now)
            elif event["type"] == "invoke":
                self._see_invoke(event, now)
            else:
                self._see_end(event, now)
        for fault in self.faults:
            fault.ended = fault.ended if fault.ended >= 0 else self.ended
            fault.recovered = fault.ended
        end = self.looked_from if self.looked_from >= 0 else self.ended
        left = [Gap(partition, since, end) for partition, since in self._since.items()]
        self.gaps += [gap for gap in left if gap.seconds >= GAP_S_MIN]

    def join_slices(self) -> None:
        """So that a long run has not more of them than fit into a picture."""
        factor = 1 + len(self.slices) // SLICES_MAX
        joined: dict[int, Slice] = {}
        for place, part in sorted(self.slices.items()):
            joined.setdefault(place // factor, Slice()).add(part)
        self.slices, self.slice_s = joined, SLICE_S * factor

    def note_starts(self, starts: dict[int, list[float]]) -> None:
        """By node: when it began to serve. A fault that ended nodes lasts until then, or until the
        next one hits them."""
        for fault in self.faults:
            if not fault.name.startswith(ENDING_NODES):
                continue
            for node in fault.nodes:
                again = [f.began for f in self.faults if f.began > fault.ended and node in f.nodes]
                back = [at for at in starts.get(node, ()) if at >= fault.began]
                fault.recovered = max(fault.recovered, min([*again[:1], *back[:1], self.ended]))

    def in_force(self, gap: Gap) -> list[str]:
        """Faults, and those whose nodes had not started again."""
        found = [f for f in self.faults if f.began <= gap.ended and gap.began <= f.recovered]
        return list(dict.fromkeys(fault.name for fault in found))

    def _see_fault(self, event: HistoryEvent, now: float) -> None:
        f, kind, value = event["f"], event["type"], event["value"]
        if kind == "info":
            self.node_ends.append((now, value))
        elif f == "heal":
            for fault in self.faults:
                if kind == "ok" and fault.name == value and fault.ended < 0:
                    fault.ended = now
        elif kind == "invoke":
            self.faults.append(Fault(f, now))
        elif self.faults:
            last = next(fault for fault in reversed(self.faults) if fault.name == f)
            last.lasts_from, last.what = now, value

    def _see_invoke(self, event: HistoryEvent, now: float) -> None:
        partition = _partition(event)
        self._invoked[event["process"]] = now, partition
        if event["f"] in LAST_LOOK and self.looked_from < 0:
            self.looked_from = now
        if partition is not None:
            self._waiting[partition] = self._waiting.get(partition, 0) + 1
            self._since.setdefault(partition, now)

    def _see_end(self, event: HistoryEvent, now: float) -> None:
        f, kind = event["f"], event["type"]
        invoked, partition = self._invoked.pop(event["process"], (now, None))
        if f in LAST_LOOK:
            return
        place = int(now / SLICE_S)
        part = self.slices.get(place)
        if part is None:
            part = self.slices[place] = Slice()
        if kind != "ok":
            part.ends[kind] += 1
        else:
            took_ms = (now - invoked) * 1000
            self.latencies.setdefault(f, array("f")).append(took_ms)
            if f in WRITES:
                part.ends["written"] += 1
                part.latencies.append(took_ms)
            elif f == "settle":
                part.ends["settled"] += len(event["value"])
            elif f in ("sqs-delete", "amqp-ack", "mqtt-deliver") or (
                f == "inbox-ack" and event["value"]["ending"] != "abort"
            ):
                part.ends["settled"] += len(event["value"]["values"])
            elif f == "redis-ack":
                part.ends["settled"] += event["value"]["count"]
        if partition is not None:
            self._waiting[partition] -= 1
        elif f == "enqueue" and kind == "ok":  # a key decided
            partition = int(event["value"]["partition"])
            self._since[partition] = max(invoked, self._acked.get(partition, 0.0))
        if kind != "ok" or partition is None:
            return
        since = self._since.pop(partition, now)
        self._acked[partition] = now
        if now - since >= GAP_S_MIN:
            self.gaps.append(Gap(partition, since, now))
        if self._waiting.get(partition):
            self._since[partition] = now


def read_figures(run: Path, wanted: Iterable[int]) -> RunFigures:
    """`wanted`: indexes of events to keep."""
    figures = RunFigures(wanted)
    figures.read(read_history(run / "history.jsonl"))
    figures.join_slices()
    return figures


def read_reigns(path: Path, ended: float) -> list[Reign]:
    """From `leaders.jsonl`. Nodes are asked now and then, so a short reign may be missing."""
    reigns: list[Reign] = []
    claims: dict[str, dict[int, int]] = {}  # group -> node -> term, of those that say they lead
    leading: dict[str, tuple[int, int, float]] = {}  # group -> term, node, since
    for line in path.read_text(encoding="utf-8").splitlines():
        seen = json.loads(line)
        group, now, of_group = (
            seen["group"],
            seen["time"] / 1e9,
            claims.setdefault(seen["group"], {}),
        )
        of_group.pop(seen["node"], None)
        if seen["leads"]:
            of_group[seen["node"]] = seen["term"]
        if not of_group:
            continue
        term, node = max((term, node) for node, term in of_group.items())
        before = leading.get(group)
        if before is not None and before[:2] == (term, node):
            continue
        if before is not None:
            reigns.append(Reign(group, before[1], before[0], before[2], now))
        leading[group] = term, node, now
    reigns += [Reign(g, node, term, since, ended) for g, (term, node, since) in leading.items()]
    return sorted(reigns, key=lambda reign: (reign.group, reign.began))


def read_terms(path: Path) -> list[tuple[float, str, int]]:
    """From `leaders.jsonl`: when a node was first seen in a term of a group, and how many terms
    that is behind the one before."""
    found: list[tuple[float, str, int]] = []
    latest: dict[str, int] = {}
    for line in path.read_text(encoding="utf-8").splitlines():
        seen = json.loads(line)
        group, term = seen["group"], seen["term"]
        if (more := term - latest.setdefault(group, term)) > 0:
            found.append((seen["time"] / 1e9, group, more))
            latest[group] = term
    return found


def steadiness(
    faults: Iterable[Fault], reigns: Sequence[Reign], terms: Sequence[tuple[float, str, int]]
) -> dict[str, Steadiness]:
    """By fault: of partitions of the network that lasted."""
    found: dict[str, Steadiness] = {}
    for fault in faults:
        length = fault.ended - fault.lasts_from
        is_partition = isinstance(fault.what, dict) and "shape" in fault.what
        if not is_partition or length < LASTING_S:
            continue
        of = found.setdefault(fault.name, Steadiness())
        changes = [r.began for r in reigns if fault.lasts_from < r.began < fault.ended]
        of.seconds += length
        of.settled_s.append(max(changes, default=fault.lasts_from) - fault.lasts_from)
        for at, group, more in terms:
            if fault.lasts_from < at < fault.ended:
                of.new_terms[group] += more
    return found


def repairs(faults: Iterable[Fault]) -> dict[str, list[float]]:
    """How long it took from the begin of a fault until every partition had all of its replicas, in
    seconds, by fault."""
    found: dict[str, list[float]] = {}
    for fault in faults:
        if fault.name.startswith(REPAIRED) and isinstance(fault.what, dict):
            change = fault.what.get("change", "")
            name = f"{fault.name}, {change}" if change else fault.name
            name += ", refused" * ("error" in fault.what)
            found.setdefault(name, []).append(fault.ended - fault.began)
    return found


def failovers(figures: RunFigures, reigns: Sequence[Reign]) -> dict[str, list[float]]:
    """How long partitions gave no acknowledgement when a fault hit the node that led them, in
    seconds, by fault. Faults that overlapped with others tell nothing of one of them."""
    found: dict[str, list[float]] = {}
    for fault in figures.faults:
        others = [other for other in figures.faults if other is not fault]
        if not fault.nodes or any(other.overlaps(fault) for other in others):
            continue
        name = f"{fault.name}, {len(fault.nodes)} node{'s' * (len(fault.nodes) != 1)}"
        for reign in reigns:
            partition = reign.group.rpartition("/")[2]
            led_then = reign.began < fault.began <= reign.ended and reign.node in fault.nodes
            if led_then and partition.isdigit():
                hit = (
                    gap.seconds
                    for gap in figures.gaps
                    if gap.partition == int(partition)
                    and gap.began <= fault.lasts_from
                    and fault.began <= gap.ended
                )
                found.setdefault(name, []).append(max(hit, default=0.0))
    return found


def percentile(ordered: Sequence[float], share: float) -> float:
    """Of what is in order and not empty."""
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


def _partition(event: HistoryEvent) -> int | None:
    """That somebody writes to, if the caller chose one."""
    if event["f"] == "send":
        partition: int = event["value"][0][1]
        return partition
    if event["f"] in ("enqueue", "append"):
        chosen: int | None = event["value"].get("partition")
        return chosen
    return None
