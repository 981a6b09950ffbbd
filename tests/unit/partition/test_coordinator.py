"""Checks the coordinator's state machine: Kafka's epochs, limits, expiry and checkpoints."""

from itertools import count
from random import Random

import pytest

from node.base.rpc.errors import reason_of
from node.partition.coordinator import rows
from node.partition.coordinator.table import CoordinatorTable
from node.v1 import transactions_pb2 as own

KEY = "default/app"


class Coordinator:
    """Applies commands as a leader does, and returns the reason of a refusal or the reply."""

    def __init__(self):
        self.table = CoordinatorTable()
        self.now_ms = 1_000
        self.numbers = count(1)

    def apply(self, key=KEY, producer=None, **fields):
        command = own.CoordinatorCommand(**{"key": key, "attempt": next(self.numbers), **fields})
        if producer is not None:
            command.client.producer.CopyFrom(producer)
        while True:
            previewed = self.table.preview(command, self.now_ms, self.now_ms)
            reply = self.table.apply(command.SerializeToString(), self.now_ms, self.now_ms)
            assert previewed in (None, reply)
            if reply.verdict != rows.NEEDS_ID:
                return reason_of(reply.error) if reply.HasField("error") else reply
            command.spare_producer_id = next(self.numbers)

    def open(self, current=None, **fields):
        return self.apply(producer=current, open={"timeout_ms": 5_000}, **fields)

    def join(self, producer, *participants, **fields):
        return self.apply(producer=producer, join={"participants": participants, **fields})

    def end(self, producer, commit, raises_epoch=False):
        return self.apply(
            producer=producer, decide={"commit": commit, "raises_epoch": raises_epoch}
        )

    def finish(self, key=KEY):
        self.apply(key, finish={"number": self.table.row(key).transaction.number})

    def begin(self, session, number=1, principal="", **step):
        fields = {"begin_step": {"timeout_ms": 5_000, **step}, "client": {"number": number}}
        return self.apply(rows.session_key(principal, session), principal=principal, **fields)


def test_a_new_epoch_waits_for_the_open_transaction_and_fences_its_producer():
    c = Coordinator()
    old = c.open().producer
    c.join(old, 7)
    assert c.open(attempt=99).verdict == c.open(attempt=99).verdict == rows.WAIT
    c.finish()
    new = c.open(attempt=99).producer
    assert (old.epoch, new.epoch) == (0, 1)
    assert c.join(old, 7) == c.end(old, True) == c.open(old) == "PRODUCER_FENCED"
    assert c.end(new, False) == c.join(new, never_begins=True) == "TRANSACTION_NOT_OPEN"
    assert c.join(own.ProducerEpoch(producer_id=12_345)) == "PRODUCER_EXPIRED"
    assert c.open(new).producer == c.open(new).producer != new


def test_a_late_end_cannot_decide_the_next_transaction_if_ends_raise_the_epoch():
    c = Coordinator()
    first = c.open().producer
    number = c.join(first, 7).transaction.number
    second = c.end(first, True, raises_epoch=True).producer
    assert c.join(second, 8).verdict == rows.WAIT
    c.finish()
    assert c.join(second, 8).transaction.number > number
    assert c.end(first, True, raises_epoch=True).producer == c.end(first, True).producer == second
    assert c.end(first, False, raises_epoch=True) == "TRANSACTION_NOT_OPEN"
    assert c.join(second, 7, only_verifies=True) == "TRANSACTION_NOT_OPEN"
    assert c.table.row(KEY).transaction.state == rows.OPEN


def test_a_timeout_ends_the_epoch_so_that_no_half_transaction_commits():
    c = Coordinator()
    producer = c.open().producer
    c.join(producer, 7)
    c.now_ms += 5_000
    assert c.end(producer, True) == "TRANSACTION_ABORTED"
    c.finish()
    assert c.join(producer, 8) == "TRANSACTION_ABORTED"
    assert c.join(c.open(producer).producer, 8).transaction.state == rows.OPEN


def test_the_producer_id_is_replaced_before_its_epoch_overflows(monkeypatch):
    monkeypatch.setattr(rows, "EPOCH_MAX", 1)
    c = Coordinator()
    c.open()
    last = c.open().producer
    c.join(last, 7)
    ended = c.end(last, True, raises_epoch=True)
    assert (ended.producer.epoch, ended.transaction.producer_id) == (0, last.producer_id)
    assert ended.producer.producer_id != last.producer_id
    assert c.end(last, True, raises_epoch=True).producer == ended.producer


@pytest.mark.parametrize(
    ("own_limit", "limit"), [("OWN_ROWS_MAX", "ROWS_MAX"), ("OWN_UNFINISHED_MAX", "UNFINISHED_MAX")]
)
def test_one_principal_cannot_fill_a_coordinator(monkeypatch, own_limit, limit):
    monkeypatch.setattr(rows, own_limit, 1)
    monkeypatch.setattr(rows, limit, 2)
    c = Coordinator()
    attempts = ("a", "ann"), ("b", "ann"), ("a", "bob"), ("a", "eve")
    refused = [c.begin(session, principal=name) == "QUOTA" for session, name in attempts]
    assert refused == [False, True, False, True]


@pytest.mark.parametrize(
    "step",
    [
        {"step_bytes": rows.TRANSACTION_BYTES_MAX + 1},
        {"participants": range(1, rows.PARTICIPANTS_MAX + 2)},
    ],
)
def test_a_transaction_beyond_a_limit_aborts(step):
    ended = Coordinator().begin("s", **step).transaction
    assert (ended.state, ended.abort_cause) == (rows.ABORTED, rows.errors.REASON_QUOTA)


def test_only_idle_rows_expire():
    c = Coordinator()
    c.open()
    c.begin("done", is_empty=True, commits=True)
    c.begin("open", is_empty=True)
    keys = [KEY, *(rows.session_key("", name) for name in ("done", "open"))]
    for passed_ms, left in (
        (0, keys),
        (rows.SESSION_IDLE_MS, keys[::2]),
        (rows.ID_IDLE_MS, keys[2:]),
    ):
        c.now_ms += passed_ms
        c.apply("", expire={"keys": keys})
        assert [key for key in keys if c.table.row(key).key] == left
        assert c.table.row_count == len(left)


def test_a_restored_table_continues_like_the_original_and_lends_no_id_twice():
    random, c, restored, segments = Random(1), Coordinator(), Coordinator(), {}
    keys, numbers = [rows.session_key("ann", name) for name in "abcd"], count(1)
    for _ in range(30):
        for name, make in c.table.freeze():
            segments[name] = make and make()
        restored.table, restored.now_ms = CoordinatorTable(), c.now_ms
        for name in sorted(filter(segments.get, segments)):
            restored.table.restore(name, segments[name])
        for _ in range(10):
            key, number, action = random.choice(keys), next(numbers), random.randrange(4)
            step = {"is_empty": True, "commits": action == 1} if action else {"participants": [7]}
            for one in c, restored:
                one.now_ms, one.numbers = one.now_ms + 700, count(number * 10)
                one.finish(key) if action == 3 else one.begin(key[-1], number, "ann", **step)
        assert [c.table.row(key) for key in keys] == [restored.table.row(key) for key in keys]
        assert (c.table.due_ms, c.table.running_ms) == (
            restored.table.due_ms,
            restored.table.running_ms,
        )
        lent = [c.table.row(key).transaction.producer_id for key in c.table.due_ms]
        ids = [*lent, *c.table._free_ids]
        assert len(set(ids)) == len(ids) <= len(keys) + 1
