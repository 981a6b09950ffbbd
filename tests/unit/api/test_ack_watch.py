"""Tests the dating of unacknowledged deliveries."""

import tracemalloc

from node.api.queues.ack_timeouts import AckWatch
from node.api.queues.ledger import DeliveryLedger


class Consumer:
    def ack_timeout_ms(self):
        return 500_000


def test_one_held_message_does_not_retain_the_tags_of_later_ones():
    ledger, overdue, consumer = DeliveryLedger(), [], Consumer()
    watch = AckWatch(ledger, lambda *found: overdue.append(found))
    ledger.outstanding[1] = (consumer,)
    tracemalloc.start()
    try:
        for second in range(500):
            tags = range(2 + 100 * second, 102 + 100 * second)
            ledger.outstanding.update(dict.fromkeys(tags, (consumer,)))
            watch.check(1_000 * second)
            ledger.take(tags[-1], is_cumulative=True, first=2)
        retained_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (overdue, retained_bytes < 100_000) == ([], True)
    watch.check(500_000)
    assert overdue == [(consumer, 500_000)]
