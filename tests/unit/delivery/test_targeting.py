"""Compares the leases for selectors and message groups with a model, one update at a time."""

from __future__ import annotations

from random import Random

import pytest

from node.base.work import budget
from node.delivery.queue.targeting import available, diverted, group_table, scan, scan_pool
from quorumq.v1.records_pb2 import Record
from tests.tiers import tiered
from tests.unit.delivery.targeting_harness import BLUE, RED, TargetedQueue, colored


@pytest.mark.longer
async def test_a_long_backlog_is_searched_once_and_in_bounded_updates(
    tmp_path, monkeypatch
) -> None:
    lookups, lookup = [], scan.selector_lookup
    monkeypatch.setattr(scan, "selector_lookup", lambda *a: lookups.append(0) or lookup(*a))
    queue = TargetedQueue(tmp_path)
    for _ in range(20):
        queue.produce([colored("blue")] * 1_000)
    queue.produce([colored("red")] * 2)
    queue.join("red", RED)
    leased = []
    while not leased:
        before, leased = len(lookups), await queue.step({"red": 1})
        assert len(lookups) - before < 2_500
    assert leased == [("red", 20_000)]
    await queue.step({}, retry=[(20_000, 0)])
    assert await queue.serve(red=9) == {"red": [20_000, 20_001]}
    assert len(lookups) == 20_003
    (search,) = queue.scheduler.targeting.pool.scans.values()
    assert len(search.matches.bits) + len(search.unexamined.bits) <= 2
    queue.join("any")
    assert await queue.serve(any=30_000) == {"any": list(range(20_000))}


async def test_an_urgent_match_behind_a_backlog_comes_first(tmp_path) -> None:
    queue = TargetedQueue(tmp_path)
    queue.produce([colored("red"), *[colored("blue")] * 9_000, colored("red", priority=5)])
    await queue.serve()
    queue.join("red", RED)
    assert await queue.serve(red=2) == {"red": [9_001, 0]}


async def test_a_selector_sees_the_delivery_count_of_a_returned_record(tmp_path) -> None:
    queue = TargetedQueue(tmp_path)
    queue.produce([colored("red")])
    queue.join("first", "NOT JMSRedelivered")
    queue.join("again", "JMSRedelivered")
    assert await queue.serve(first=1, again=1) == {"first": [0]}
    await queue.step({}, retry=[(0, 0)])
    assert await queue.serve(first=1, again=1) == {"again": [0]}


async def test_selectors_are_limited_and_unused_ones_make_room(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(scan_pool, "SELECTORS_MAX", 2)
    queue = TargetedQueue(tmp_path)
    queue.join("red", RED)
    queue.join("blue", BLUE)
    refusal, limits = queue.scheduler.targeting.pool.make_room, queue.table.get("red").limits
    assert (refusal(RED, limits), refusal("a = 1", limits).reason) == (None, "QUOTA")
    queue.leave("blue")
    assert refusal("a = 1", limits) is None


async def test_only_long_scans_outlive_their_consumers(tmp_path) -> None:
    queue = TargetedQueue(tmp_path)
    for records, kept in ((10, 0), (2_000, 1)):
        queue.produce([colored("blue")] * records)
        queue.join("red", RED)
        assert await queue.serve(red=1) == {}
        queue.leave("red")
        await queue.serve()
        assert len(queue.scheduler.targeting.pool.scans) == kept


async def test_new_groups_are_spread_over_consumers_with_large_windows(tmp_path) -> None:
    queue = TargetedQueue(tmp_path, message_groups=True)
    queue.produce([Record(key=b"%d" % (n % 9)) for n in range(900)])
    for name in "abc":
        queue.join(name)
    leased = await queue.serve(a=1_000, b=1_000, c=1_000)
    assert [len(offsets) for offsets in leased.values()] == [300] * 3


@pytest.mark.parametrize("selector", ["", RED])
async def test_a_new_group_goes_to_the_consumer_with_credit_that_owns_the_fewest(
    tmp_path, selector
) -> None:
    async def owners(keys, **credit):
        queue.produce([colored("red", key=b"%d" % key) for key in keys])
        return {name: len(offsets) for name, offsets in (await queue.serve(**credit)).items()}

    queue = TargetedQueue(tmp_path, message_groups=True)
    queue.join("old", selector)
    assert await owners(range(5), old=100) == {"old": 5}
    queue.join("new", selector)
    assert await owners(range(9), old=100, new=100) == {"old": 5, "new": 4}
    assert await owners([9], old=100) == {"old": 1}
    assert await owners(range(10, 16), old=100, new=100) == {"old": 2, "new": 4}


async def test_idle_groups_keep_their_owners_when_the_backlog_is_indexed_again(tmp_path) -> None:
    queue = TargetedQueue(tmp_path, message_groups=True)
    queue.produce([Record(key=b"%d" % n) for n in range(6)])
    queue.join("owner")
    await queue.serve(owner=100)
    await queue.step({}, ack=range(6))
    queue.join("rival")
    backlog = queue.scheduler.backlog
    queue.queue.seeks += 1
    queue.produce([Record(key=b"%d" % n) for n in range(7)])
    assert await queue.serve(owner=100, rival=100) == {"owner": [*range(6, 12)], "rival": [12]}
    assert queue.scheduler.backlog is not backlog


async def test_a_record_that_is_too_large_holds_up_only_its_group(tmp_path) -> None:
    queue = TargetedQueue(tmp_path, message_groups=True)
    large = bytes(200_000)
    for fields in ({"key": b"a", "value": large}, {"key": b"a"}, {"value": large}, {"key": b"b"}):
        queue.produce([colored("red", **fields)])
    for name, selector in (("red", RED), ("any", "")):
        queue.join(name, selector)
    assert await queue.serve(red=9) == {"red": [3]}
    assert await queue.serve(any=9) == {}
    assert [list(queue.table.get(name).skipped) for name in ("red", "any")] == [[0, 2], [2]]


async def test_only_the_most_recent_idle_groups_are_remembered(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(group_table, "GROUPS_MAX", 10)
    queue = TargetedQueue(tmp_path, message_groups=True)
    queue.produce([Record(key=b"%d" % n) for n in range(25)])
    queue.join("a")
    for first, end in ((0, 10), (10, 20), (20, 25)):
        assert await queue.serve(a=100) == {"a": list(range(first, end))}
        await queue.step({}, ack=range(first, end))
    await queue.serve()
    assert queue.scheduler.backlog.groups.count(queue.table.get("a").number) == 10


async def test_a_group_is_not_forgotten_while_its_records_are_diverted(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(group_table, "GROUPS_MAX", 2)
    queue = TargetedQueue(tmp_path, message_groups=True)
    queue.produce([Record(key=b"idle")])
    queue.join("a")
    queue.join("b")
    assert await queue.serve(a=1) == {"a": [0]}
    await queue.step({}, ack=[0])

    # New groups that wait for older partitions fill the table, just after b has met a's record.
    queue.scheduler.hold(groups=True, records=False)
    queue.produce([Record(key=key) for key in (b"idle", b"new", b"newer")])
    assert await queue.serve(b=9) == {}
    assert await queue.serve(a=9) == {"a": [1]}


class Model:
    """Knows what each record waits for, and which consumer has each group."""

    def __init__(self, queue: TargetedQueue) -> None:
        self.queue = queue
        self.records: list[Record] = []
        self.due_ms: dict[int, int] = {}  # of the waiting records
        self.retried: set[int] = set()
        self.holders: dict[int, str] = {}
        self.owners: dict[bytes, str] = {}

    def group_of(self, offset: int) -> bytes:
        return self.records[offset].key if self.queue.settings.message_groups else b""

    def selects(self, name: str, offset: int) -> bool:
        color = self.records[offset].headers[0].value.decode()
        return self.queue.selectors[name] in ("", f"color = '{color}'")

    def may_take(self, name: str, offset: int) -> bool:
        now_ms = self.queue.now_ms
        if self.due_ms[offset] > now_ms or not self.selects(name, offset):
            return False
        if not (key := self.group_of(offset)):
            return True
        holders = {one for at, one in self.holders.items() if self.group_of(at) == key}
        is_blocked = any(
            self.group_of(at) == key and self.due_ms.get(at, 0) > now_ms for at in self.retried
        )
        return not is_blocked and holders | {self.owners.get(key, name)} == {name}

    def lease(self, name: str, offset: int) -> None:
        assert self.may_take(name, offset), (name, offset)
        record, key = self.records[offset], self.group_of(offset)
        if key or (self.queue.selectors[name] and not self.queue.settings.message_groups):
            passed = [
                at
                for at in self.due_ms
                if at < offset and self.group_of(at) == key and self.selects(name, at)
                if self.records[at].priority == record.priority
                if not self.records[at].delay_ms and (key or self.due_ms[at] <= self.queue.now_ms)
            ]
            assert not passed, f"{offset} has overtaken {passed} at {name}"
        del self.due_ms[offset]
        self.holders[offset] = name
        self.owners[key] = name
        if len(record.headers) > 1:
            del self.owners[key]


def disturb(model: Model, random: Random, new_name: str, kinds, priorities) -> None:
    """Does one of the things that happen between two updates."""
    queue = model.queue
    draw = random.random()
    if draw < 0.3:
        batch = [
            colored(
                random.choice(["red", "blue", "grey"]),
                closes=random.random() < 0.1,
                key=random.choice([None, b"a", b"b", b"c", b"d", b"e"]),
                priority=random.choice(priorities),
                delay_ms=1_000 if random.random() < 0.05 else None,
            )
            for _ in range(random.randint(1, 9))
        ]
        for record in batch:
            model.due_ms[len(model.records)] = record.delay_ms and queue.now_ms + 1_000
            model.records.append(record)
        queue.produce(batch)
    elif draw < 0.4 and len(queue.selectors) < 4:
        queue.join(new_name, random.choice(kinds))
    elif draw < 0.44 and queue.selectors:
        queue.leave(name := random.choice(list(queue.selectors)))
        for offset in [at for at, one in model.holders.items() if one == name]:
            del model.holders[offset]
            model.due_ms[offset] = 0
        model.owners = {key: one for key, one in model.owners.items() if one != name}
    elif draw < 0.46:
        queue.change_leader()
        model.owners.clear()
    elif draw < 0.55:
        queue.now_ms += 500


@pytest.mark.parametrize("seed", tiered(range(300), longer=3))
async def test_random_updates_keep_the_rules_and_strand_nothing(
    tmp_path, monkeypatch, seed
) -> None:
    random = Random(seed)
    monkeypatch.setattr(available, "BLOCK_OFFSETS", 16)
    monkeypatch.setattr(scan, "_STEP_NS", 20_000)
    monkeypatch.setattr(scan, "_MATCHES_AHEAD_MAX", 3)
    monkeypatch.setattr(scan, "_BEHIND_ROWS_MAX", random.choice([2, 1_000]))
    monkeypatch.setattr(budget, "STAGE_NS", random.choice([60_000, 5_000_000]))
    is_tight = random.random() < 0.2
    monkeypatch.setattr(diverted, "DIVERTED_BYTES_MAX", 1_000 if is_tight else 1 << 20)
    queue = TargetedQueue(tmp_path, message_groups=seed % 3 > 0)
    model, kinds = Model(queue), ["", ""] if is_tight else ["", "", RED, RED, BLUE]
    priorities = random.choice([[0], [0, 0, 3]])

    for step in range(120):
        disturb(model, random, f"c{step}", kinds, priorities)
        credit = {name: random.choice([0, 1, 4]) for name in queue.selectors}
        done = [offset for offset in model.holders if random.random() < 0.3]
        retry = [(at, random.choice([0, queue.now_ms + 1_000])) for at in done[::4]]
        ack = [at for at in done if at not in dict(retry)]
        # A rejected update may give away or close a group, which the model cannot see.
        if random.random() < 0.05:
            await queue.step(credit, ack=ack, retry=retry, is_rejected=True)
            model.owners.clear()
        leased = await queue.step(credit, ack=ack, retry=retry)
        for name, offset in leased:
            model.lease(name, offset)
        for offset in done:
            del model.holders[offset]
        model.due_ms.update(retry)
        model.retried.update(dict(retry))
        for name, offset in leased:
            key = model.group_of(offset)
            assert not key or all(model.group_of(at) != key for at, _ in retry), (name, offset)

    # With every group free, consumers of the two colors must get all of their records.
    for name in list(queue.selectors):
        queue.leave(name)
    queue.now_ms += 2_000
    left = sorted([*model.due_ms, *model.holders])
    for color in ("red", "blue", "grey"):
        queue.join(color, f"color = '{color}'")
        leased = (await queue.serve(**{color: 10_000})).get(color, [])
        assert sorted(leased) == [at for at in left if model.selects(color, at)]
        await queue.step({}, ack=leased)
        queue.leave(color)
    await queue.serve()
    if (state := queue.scheduler.backlog.groups) is not None:
        index = state.diverted
        assert (state.known_groups(), index.lanes, index.bits, index.size_bytes) == ([], {}, {}, 0)
