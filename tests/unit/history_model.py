"""Histories for the checkers of jepsen/: a broker that does everything right, in a few lines, and
clients that time out, lose their sessions and do not know it yet. Tests then break one thing."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import Any

from jepsen.history import HistoryEvent

PARTITIONS = 2
NODES = (1, 2, 3)


class ToldHistory:
    """A history that is written one event at a time."""

    def __init__(self) -> None:
        self.events: list[HistoryEvent] = []

    def tell(self, process: int | str, kind: str, f: str, value: Any = None) -> int:
        """Returns the event's index."""
        index = len(self.events)
        self.events.append(
            HistoryEvent(
                index=index, time=index * 1000, process=process, type=kind, f=f, value=value
            )
        )
        return index

    def do(self, process: int, f: str, asked: Any, told: Any = None) -> int:
        """An operation that is done before anything else happens."""
        self.tell(process, "invoke", f, asked)
        return self.tell(process, "ok", f, asked if told is None else told)

    def send(self, process: int, value: int, offset: int, partition: int = 0) -> int:
        asked, told = ["send", partition, value], ["send", partition, [offset, value]]
        return self.do(process, "send", [asked], [told])

    def poll(self, process: int, *records: tuple[int, int], partition: int = 0) -> int:
        found = {str(partition): [list(record) for record in records]}
        return self.do(process, "poll", [["poll"]], [["poll", found]])

    def read_replica(
        self, node: int, *records: tuple[int, int], partition: int = 0, topic: str = "log"
    ) -> int:
        where = {"topic": topic, "partition": partition, "node": node}
        told = {**where, "records": [list(record) for record in records]}
        return self.do(1_000_000 + len(self.events), "read-replica", where, told)

    def read_replicas(
        self, *records: tuple[int, int], partition: int = 0, topic: str = "log"
    ) -> None:
        for node in NODES:
            self.read_replica(node, *records, partition=partition, topic=topic)


def log_history(
    random: Random, operations: int, *, senders: int = 10, readers: int = 3
) -> ToldHistory:
    """Sends and polls that overlap. A tenth of the sends end in doubt or are refused."""
    history, logs = ToldHistory(), {partition: [] for partition in range(PARTITIONS)}
    under_way: dict[int, tuple[int, int, int | None]] = {}  # process -> partition, value, offset
    positions = {reader: [0] * PARTITIONS for reader in range(readers)}
    processes, next_process = [readers + n for n in range(senders)], readers + senders
    for value in range(operations):
        reader = random.randrange(readers)
        partition = random.randrange(PARTITIONS)
        if random.random() < 0.1:
            begin, log = positions[reader][partition], logs[partition]
            end = min(len(log), begin + random.randrange(50))
            history.poll(reader, *enumerate(log[begin:end], begin), partition=partition)
            positions[reader][partition] = end
        place = random.randrange(senders)
        process = processes[place]
        if process not in under_way:
            history.tell(process, "invoke", "send", [["send", partition, value]])
            offset = None
            if random.random() < 0.95:
                offset = len(logs[partition])
                logs[partition].append(value)
            under_way[process] = partition, value, offset
            continue
        partition, sent, offset = under_way.pop(process)
        if offset is not None and random.random() < 0.95:
            history.tell(process, "ok", "send", [["send", partition, [offset, sent]]])
        elif offset is None and random.random() < 0.5:
            history.tell(process, "fail", "send", [["send", partition, sent]])
        else:
            history.tell(process, "info", "send", [["send", partition, sent]])
            processes[place], next_process = next_process, next_process + 1
    for partition, log in logs.items():
        history.read_replicas(*enumerate(log), partition=partition)
    return history


@dataclass(eq=False)
class Session:
    """`is_lost` becomes true before the client knows. `held`: what the program has, also from
    sessions before this one."""

    process: int
    is_lost: bool = False
    inbox: list[int] = field(default_factory=list)
    held: list[tuple[int, Session]] = field(default_factory=list)


class QueueHistory:
    """Records that are sent, delivered, settled, retried and given up, by consumers that are lost
    now and then. The broker's side is `holder`, `done` and `dead`."""

    def __init__(self, random: Random, *, consumers: int = 4, attempts_max: int = 4) -> None:
        self.history = ToldHistory()
        self.random = random
        self.attempts_max = attempts_max
        self.waiting: list[int] = []
        self.holder: dict[int, Session] = {}
        self.attempts: dict[int, int] = {}
        self.done: dict[int, None] = {}  # dead letters are, too
        self.dead: list[int] = []
        self.values = 0
        self.processes = consumers
        self.sessions = [Session(process) for process in range(consumers)]
        for session in self.sessions:  # a consumer is granted nothing before its first request
            self.history.do(session.process, "deliver", None, [])

    def run(self, steps: int) -> ToldHistory:
        choices = (self.enqueue, self.grant, self.grant, self.deliver, self.settle, self.settle)
        for step in range(steps):
            self.random.choice(choices)()
            if step % 97 == 96:
                self.lose()
        self.finish()
        return self.history

    def enqueue(self) -> None:
        value, self.values = self.values, self.values + 1
        told = {"value": value, "partition": 0, "offset": value}
        self.history.do(500_000, "enqueue", {"value": value}, told)
        self.waiting.append(value)

    def grant(self) -> None:
        session = self.random.choice(self.sessions)
        if self.waiting and not session.is_lost:
            value = self.waiting.pop(self.random.randrange(len(self.waiting)))
            self.holder[value] = session
            session.inbox.append(value)

    def deliver(self) -> None:
        session = self.random.choice(self.sessions)
        got, session.inbox = session.inbox, []
        session.held += [(value, session) for value in got]
        self.history.do(session.process, "deliver", None, got)

    def settle(self) -> None:
        """Or retry, or give up. It may be carried out long after others have got the record."""
        session = self.random.choice(self.sessions)
        some = session.held[: self.random.randrange(1, 4)]
        if not some:
            return
        del session.held[: len(some)]
        f = self.random.choice(("settle", "settle", "settle", "settle", "retry", "dead-letter"))
        self.history.tell(session.process, "invoke", f, [value for value, _ in some])
        for _ in range(self.random.randrange(3)):
            self.grant()
        accepted = [value for value, of in some if self.accept(of, value, f)]
        self.history.tell(session.process, "ok", f, accepted)

    def accept(self, session: Session, value: int, f: str) -> bool:
        if value in self.done:
            return True  # whoever did it
        if self.holder.get(value) is not session:
            return False
        del self.holder[value]
        if f == "settle":
            self.done[value] = None
        elif f == "dead-letter":
            self.die(value)
        else:
            self.fail(value)
        return True

    def fail(self, value: int) -> None:
        self.attempts[value] = self.attempts.get(value, 0) + 1
        if self.attempts[value] >= self.attempts_max:
            self.die(value)
        else:
            self.waiting.append(value)

    def die(self, value: int) -> None:
        self.done[value] = None
        self.dead.append(value)

    def lose(self) -> None:
        """The broker gives up a session, or the client learns of it: it drops its inbox, and the
        program goes on with what it has as if nothing had happened."""
        session = self.random.choice(self.sessions)
        if session.is_lost:
            session.is_lost, session.inbox = False, []
            session_now = Session(session.process, held=session.held)
            self.sessions[self.sessions.index(session)] = session_now
            return
        session.is_lost = True
        for value in [value for value, holder in self.holder.items() if holder is session]:
            del self.holder[value]
            self.fail(value)

    def finish(self) -> None:
        for session in self.sessions:
            for value in [value for value, holder in self.holder.items() if holder is session]:
                del self.holder[value]
                self.waiting.append(value)
        process = 600_000
        self.history.do(process, "drain", None, self.waiting)
        self.history.read_replicas(*((value, value) for value in range(self.values)))
        self.history.read_replicas(*enumerate(self.dead), topic="dead-letters")
