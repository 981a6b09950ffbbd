"""A consumer's window, shared among the leaders of its partitions: never exceeded, always used."""

from __future__ import annotations

from collections import deque
from random import Random

import pytest

from node.consume.queue.scheduling.attached import AttachedConsumer
from node.consume.queue.session.window import Window
from node.v1 import consume_pb2 as pb


class Leader:
    """Of one partition, with the real bookkeeping; messages to and from it are under way for a
    while, in order. Each record has 10 bytes."""

    def __init__(self, partition: int, records: int) -> None:
        self.waiting = records
        self.held = 0
        self.to: deque[pb.Allow] = deque()
        self.back: deque[pb.ConsumerState] = deque()
        self.consumer = AttachedConsumer(
            pb.OpenConsumer(message_bytes_max=1_000_000),
            partition=partition,
            last_lease_id=0,
            changed=lambda _consumer: None,
            wake=lambda: None,
        )
        self.consumer.attached(1, 0, 0)

    def work(self) -> None:
        """Give what it may: one record always fits."""
        by_bytes = max(1, self.consumer.bytes_left // 10)
        count = min(self.waiting, self.consumer.records_left, by_bytes)
        if count > 0:
            self.waiting -= count
            self.held += count
            self.consumer.propose(1, count, 10 * count)
            self.consumer.sync(1, self.held)
        self.consumer.set_backlog(bool(self.waiting))
        self.tell()

    def settle(self, count: int) -> None:
        self.held -= count
        self.consumer.sync(1, self.held)
        self.tell()

    def tell(self) -> None:
        if (state := self.consumer.next_state()) is not None:
            self.back.append(state)


@pytest.mark.parametrize("size", [100, 1_000_000])
@pytest.mark.parametrize("records", [1, 2, 7, 100])
def test_all_partitions_get_their_turn_within_the_window(records: int, size: int) -> None:
    for seed in range(40):
        random = Random(seed)
        leaders = [Leader(p, random.choice((0, 3, 50))) for p in range(random.randrange(1, 6))]
        window = Window(records, size, partitions=len(leaders))
        for partition in range(len(leaders)):
            window.attached(partition, holds_none=True)
        for step in range(100_000):
            for allowance in window.allowances():
                leaders[allowance.partition].to.append(
                    pb.Allow(
                        partition=allowance.partition,
                        records=allowance.records,
                        bytes=allowance.size,
                        number=allowance.number,
                    )
                )
            leader = random.choice(leaders)
            match random.randrange(4):
                case 0 if leader.to:
                    leader.consumer.allow(leader.to.popleft())
                    leader.tell()
                case 1 if leader.back:
                    window.told(leader.back.popleft())
                case 2 if leader.held:
                    leader.settle(random.randrange(1, leader.held + 1))
                case _:
                    leader.work()
            held = sum(leader.held for leader in leaders)
            assert held <= records, f"seed {seed}, step {step}"
            one_each = 10 * len(leaders)  # a record always fits
            assert 10 * held < size + one_each, f"seed {seed}, step {step}"
            if not held and not any(leader.waiting for leader in leaders):
                break
        else:
            pytest.fail(f"seed {seed}: records wait for ever")


def test_a_leader_that_goes_before_it_told_anything_frees_no_room() -> None:
    window = Window(1, 1_000, partitions=2)
    window.attached(0, holds_none=True)
    (allowance,) = window.allowances()
    window.told(
        pb.ConsumerState(
            allow_number=allowance.number,
            allowed_records=1,
            allowed_bytes=1_000,
            given_records=1,
            given_bytes=10,
            held_records=1,
            held_bytes=10,
        )
    )
    for _ in range(2):
        window.lost(0)
        window.attached(0, holds_none=False)
    window.attached(1, holds_none=True)
    assert not list(window.allowances()), "the consumer holds a record of partition 0"
