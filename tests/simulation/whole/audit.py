"""Drains a cluster whose faults have ended, and judges its ledger."""

import asyncio
from contextlib import suppress
from math import inf

from node.base.records.groups import group_of
from quorumq.errors import LeaseLost, NotFound
from quorumq.v1.admin_pb2 import RECORD_STATE_DEAD_LETTERING
from tests.simulation.whole import account_rules, delivery_rules, transaction_rules
from tests.simulation.whole.accounting import Accounting, FinalState
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import LONG_DELAY_MS, now

_DRAIN_S_MAX = 90.0
_LEASE_S = 10.0
_NODE_COUNTERS = {"evicted": "length_limit_dropped_records", "overflowed": "lost_dead_letters"}


async def unsettled(world, queue):
    """Returns the BrowsedRecords of a queue."""
    return [one async for one in world.client.admin.browse_records(queue.name, SUBSCRIPTION)]


async def drain(world):
    """Acknowledges all that becomes due, and returns the FinalState."""
    deadline, clean_passes = now() + _DRAIN_S_MAX, 0
    # One pass could miss a record that moves to a queue that the pass has already visited.
    while clean_passes < 2:
        waiting, kept, due = set(), [], []
        for queue in world.layout.queues:
            # A transaction that its client has left hides the later records until it times out.
            for one in (await world.client.admin.describe_topic(queue.name)).partitions:
                due += [
                    f"those behind {tx.transaction_id} in {queue.name}"
                    for tx in one.open_transactions
                ]
            while queue.role != "delay" and await _take(world, queue):
                clean_passes = 0
            delayed_in = set()
            for one in await unsettled(world, queue):
                message = world.ledger.messages[one.record.value]
                if one.state == RECORD_STATE_DEAD_LETTERING and not queue.targets:
                    kept.append((message, queue))
                elif message.delay_ms == LONG_DELAY_MS and queue in message.route.queues:
                    waiting.add((message, queue))
                    delayed_in.add(one.partition)
                elif _awaits_older_partition(queue, one, delayed_in):
                    waiting.add((message, queue))
                else:
                    due.append(f"{message} in {queue.name} (state {one.state})")
        clean_passes = 0 if due else clean_passes + 1
        assert now() < deadline, f"{len(due)} records are stuck, such as {due[:3]}"
        await asyncio.sleep(1.0 if due else 0.0)
    describe = world.client.admin.describe_subscription
    described = {queue: await describe(queue.name, SUBSCRIPTION) for queue in world.layout.queues}
    totals = {queue: _totals(one.partitions) for queue, one in described.items()}
    accounts = {queue: one.account for queue, one in described.items()}
    node_totals = None
    if not world.has_faults and world.ledger.origin is None:
        nodes = (await world.client.admin.get_statistics()).nodes
        node_totals = {
            cause: sum(node.counters[name] for node in nodes)
            for cause, name in _NODE_COUNTERS.items()
        }
    default_dead_letters = await _default_dead_letters(world)
    return FinalState(waiting, totals, node_totals, accounts, default_dead_letters, kept)


async def _default_dead_letters(world):
    try:
        described = await world.client.admin.describe_subscription("ActiveMQ.DLQ", SUBSCRIPTION)
    except NotFound:
        return 0
    return inf if described.account.began_late else described.account.received


def _awaits_older_partition(queue, browsed, delayed_in):
    """A message group waits in an added partition while an older one has a delayed record."""
    has_group = group_of(browsed.record, by_key=False) is not None
    return queue.has_grown and has_group and browsed.partition > min(delayed_in, default=inf)


async def _take(world, queue):
    asked_at = now()
    pulled = await world.client.pull(
        queue.name, SUBSCRIPTION, 100, lease_ms=_LEASE_S * 1000, key_runs=queue.is_ordered
    )
    values = [one.record.value for one in pulled]
    handlings = world.received(queue, "drain", values, asked_at=asked_at, lease_s=_LEASE_S)
    for one in handlings:
        one.action, one.acted_at = "ack", now()
    with world.tolerating(LeaseLost):
        await world.client.settle([one.receipt for one in pulled])
        for one in handlings:
            one.confirm()
    return bool(pulled)


def _totals(partitions):
    return {
        "expired": sum(one.ttl_dropped_records for one in partitions),
        "exhausted": sum(one.attempt_limit_dropped_records for one in partitions),
    }


async def check_balances(world):
    """Checks the accounts of all subscriptions, also of those that the ledger does not know."""
    admin = world.client.admin
    for one in await admin.list_subscriptions():
        with suppress(NotFound):
            account = (await admin.describe_subscription(one.topic, one.name)).account
            world.violations += account_rules.imbalance(f"{one.name} of {one.topic}", account)
            world.facts["accounts: balances checked"] += account.received > 0


def judge(world, state):
    accounting = Accounting(world.ledger, state, has_faults=world.has_faults)
    accounting.check()
    world.facts.update({f"outcome: {name}": count for name, count in accounting.facts.items()})
    world.violations += [*accounting.violations, *delivery_rules.violations(world.ledger)]
    for queue, account in state.accounts.items():
        expected = accounting.expectation(queue)
        world.violations += account_rules.violations(queue.name, account, expected, world.facts)
    world.violations += transaction_rules.violations(world.ledger)
