"""Histories in the words of Jepsen's checkers."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from jepsen.edn import translate
from tests.unit.history_model import ToldHistory


def sends(history: ToldHistory) -> None:
    history.tell(1, "invoke", "send", [["send", 0, 17]])
    history.tell(1, "ok", "send", [["send", 0, [42, 17]]])


def polls(history: ToldHistory) -> None:
    history.do(1, "assign", [0, 1])
    history.poll(1, (42, 17), (43, 19))


def appends(history: ToldHistory) -> None:
    asked = {"partition": 0, "expected_offset": 3, "value": 17}
    history.do(1, "append", asked, {**asked, "offset": 3})


def reads_replica(history: ToldHistory) -> None:
    history.read_replica(2, (0, 17), partition=1)


def queues(history: ToldHistory) -> None:
    history.do(1, "enqueue", {"value": 17, "key": 3}, {"value": 17, "partition": 0, "offset": 0})
    history.do(2, "deliver", None, [17, 18])
    history.do(2, "settle", [17, 18])


def registers(history: ToldHistory) -> None:
    history.do(1, "read", ["a/0", None], ["a/0", 5])
    history.do(1, "cas", ["a/0", [5, 6]])


@pytest.mark.parametrize(
    ("tell", "file", "expected"),
    [
        (sends, "kafka", ":invoke :send [[:send 0 17]], :ok :send [[:send 0 [42 17]]]"),
        (
            polls,
            "kafka",
            ":invoke :assign [0 1], :ok :assign [0 1], "
            ":invoke :poll [[:poll]], :ok :poll [[:poll {0 [[42 17] [43 19]]}]]",
        ),
        (appends, "kafka", ":invoke :send [[:send 0 17]], :ok :send [[:send 0 [3 17]]]"),
        (reads_replica, "kafka", ":invoke :poll [[:poll]], :ok :poll [[:poll {1 [[0 17]]}]]"),
        (
            queues,
            "total-queue",
            ":invoke :enqueue 17, :ok :enqueue 17, :invoke :dequeue nil, :ok :dequeue 17, "
            ":invoke :dequeue nil, :ok :dequeue 18",
        ),
        (
            registers,
            "register-a-0",
            ":invoke :read nil, :ok :read 5, :invoke :cas [5 6], :ok :cas [5 6]",
        ),
    ],
)
def test_each_operation_is_said_as_jepsen_does(
    tell: Callable[[ToldHistory], None], file: str, expected: str
) -> None:
    history = ToldHistory()
    tell(history)
    found = [said for event in history.events for said in translate(event)]
    assert {name for name, _ in found} == {file}
    assert ", ".join(f":{kind} :{f} {value}" for _, (kind, f, value) in found) == expected
