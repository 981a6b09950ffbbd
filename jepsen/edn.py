"""Histories in EDN, as Jepsen's own checkers read them: a second opinion from somebody else.

jepsen.tests.kafka/checker           kafka.edn: logs. The last look at a replica is a poll of a new
                                     process from the beginning
jepsen.checker/total-queue           total-queue.edn: queues. Each delivered record is a dequeue
jepsen.checker/linearizable          register-N.edn: one for each register

In a run of several workloads, each file name begins with the name of its workload.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, TextIO

from jepsen.history import NEMESIS, HistoryEvent, read_history

Operation = tuple[str, str, str]  # type, f, value in EDN
_NIL = "nil"


def write_edn(run: Path) -> list[Path]:
    """Into the folder `edn` of a run."""
    folder = run / "edn"
    folder.mkdir(exist_ok=True)
    (folder / "kafka.edn").unlink(missing_ok=True)  # an earlier export may have left one
    writers: dict[str, _Writer] = {}
    try:
        for event in read_history(run / "history.jsonl"):
            for name, operation in translate(event):
                if "workload" in event:
                    name = f"{event['workload']}-{name}"
                if name not in writers:
                    if event["f"] == "read-replica":
                        continue  # without sends, Jepsen's kafka checker would test nothing
                    writers[name] = _Writer(folder / f"{name}.edn")
                writers[name].write(event, operation)
    finally:
        for writer in writers.values():
            writer.close()
    return [writer.path for writer in writers.values()]


def translate(event: HistoryEvent) -> Iterator[tuple[str, Operation]]:
    """The file that an event goes to, and what it is there. Some are none, and some are several."""
    f, kind, value = event["f"], event["type"], event["value"]
    if event["process"] == NEMESIS:
        return
    if f in ("send", "poll"):
        yield "kafka", (kind, f, _vector(_micro_operation(of) for of in value))
    elif f == "assign":
        yield "kafka", (kind, f, _vector(map(str, value)))
    elif f == "append":
        yield "kafka", (kind, "send", f"[{_appended(kind, value)}]")
    elif f == "read-replica" and value["topic"] != "dead-letters":
        yield "kafka", (kind, "poll", f"[{_last_look(value)}]")
    elif f == "enqueue":
        yield "total-queue", (kind, f, str(value["value"]))
    elif f in ("deliver", "drain") and kind == "ok":
        for record in value:
            yield "total-queue", ("invoke", "dequeue", _NIL)
            yield "total-queue", ("ok", "dequeue", str(record))
    elif f in ("read", "write", "cas"):
        register, held = value
        yield f"register-{register.replace('/', '-')}", (kind, f, _scalar(held))


def _micro_operation(of: list[Any]) -> str:
    if of[0] == "send":
        return f"[:send {of[1]} {_scalar(of[2])}]"
    if len(of) == 1:
        return "[:poll]"
    found = (
        f"{partition} {_vector(map(_scalar, records))}" for partition, records in of[1].items()
    )
    return f"[:poll {{{' '.join(found)}}}]"


def _appended(kind: str, value: dict[str, int]) -> str:
    stored = f"[{value['offset']} {value['value']}]" if kind == "ok" else value["value"]
    return f"[:send {value['partition']} {stored}]"


def _last_look(value: dict[str, Any]) -> str:
    if "records" not in value:
        return "[:poll]"
    return f"[:poll {{{value['partition']} {_vector(map(_scalar, value['records']))}}}]"


def _vector(parts: Iterable[str]) -> str:
    return f"[{' '.join(parts)}]"


def _scalar(value: Any) -> str:
    """A number, text, nil, or a pair of them."""
    if isinstance(value, list):
        return _vector(map(_scalar, value))
    return _NIL if value is None else json.dumps(value, ensure_ascii=False)


class _Writer:
    """One history: its indexes are dense."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file: TextIO = path.open("w", encoding="utf-8")
        self._index = 0

    def write(self, event: HistoryEvent, operation: Operation) -> None:
        kind, f, value = operation
        error = f", :error {json.dumps(event['error'])}" if "error" in event else ""
        self._file.write(
            f"{{:index {self._index}, :time {event['time']}, :process {event['process']}, "
            f":type :{kind}, :f :{f}, :value {value}{error}}}\n"
        )
        self._index += 1

    def close(self) -> None:
        self._file.close()
