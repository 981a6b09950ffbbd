"""Runs an application with the kinds of subscribers that the layout's queues lack.

Each confirmed message must reach each subscriber of its destination or a dead-letter queue, unless
the operator has asked to discard it there. A publisher is refused only on the operator's request.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass

from node.store.metadata.topics.names import DEAD_LETTER_QUEUE
from tests.simulation.redis.harness import ErrorReply
from tests.simulation.whole import account_rules
from tests.simulation.whole.ledger import NEVER, now
from tests.simulation.whole.operations import senders, subscribers
from tests.simulation.whole.operations.bystanders import create_user
from tests.simulation.whole.operations.site import FAILURES

NAMES = "^(shop|mqtt-session-shop|durable:shop)"
ORDERS, JOBS, PARCELS, ALERTS = "shop.orders", "shop.jobs", "shop.parcels", "shop.alerts"
PAYMENTS = "payments"  # The restricted user is denied the names that begin like this.
FAILED = "failed"
DEAD_LETTER_QUEUES = FAILED, subscribers.NativeWorker.dead_letter_topic
CLERK, CLERKS_TOPICS = "clerk", f"default/{JOBS}*"
_SENDERS = {
    ORDERS: (
        senders.native,
        senders.kafka,
        senders.redis,
        senders.stomp_topic,
        senders.amqp10_topic,
    ),
    JOBS: (senders.amqp, senders.amqp10, senders.sqs, senders.kafka),
    PARCELS: (senders.redis, senders.redis, senders.kafka),
    ALERTS: (senders.mqtt,),
}


@dataclass
class _Message:
    destination: str
    sent_at: float
    is_confirmed: bool = False


def _redriven_max(subscriber, accounts):
    """Returns how many redriven records the subscriber's account may count as received.

    Records redriven to another subscription of its topic are in its backlog until it examines them,
    so a removal of the backlog counts them too.
    """
    own = accounts[subscriber]
    removed = account_rules.by_cause(*own.removals)
    unexamined = removed["seek"] + removed["purge"] + removed["retention"]
    for_others = sum(
        account.dead_lettered
        for other, account in accounts.items()
        if other is not subscriber and other.topic == subscriber.topic
    )
    return own.dead_lettered + min(unexamined, for_others)


class Shop:
    """`may_refuse` has the destinations that the operator has told to refuse messages."""

    def __init__(self, site):
        self.site = site
        self.messages = {}  # by value
        self.may_refuse = set()
        self.dead_letter_causes = set()
        self.worker = subscribers.NativeWorker(site, ORDERS)
        self.clerk = subscribers.ConnectedWildcard(site, JOBS)
        self.packers = subscribers.RedisGroup(site, PARCELS)
        self.devices = [subscribers.MqttSession(site, ALERTS, f"shop{n}") for n in (1, 2)]
        durable = subscribers.DurableWildcard(site, ORDERS)
        self.subscribers = [self.worker, self.clerk, self.packers, durable, *self.devices]

    async def create(self, random):
        site = self.site
        for name in DEAD_LETTER_QUEUES:
            await site.client.routing.declare_queue(name)
        placement = random.choice(["shared", "dedicated"])
        await site.client.admin.create_topic(ORDERS, placement=placement)
        await site.insist(self._create_packers)
        self.clerk.token = (await create_user(site, CLERK, "consume", CLERKS_TOPICS)).secret
        await asyncio.gather(*(site.insist(one.visit) for one in self.subscribers))

    async def _create_packers(self):
        try:
            await self.site.redis("XGROUP", "CREATE", PARCELS, "packers", "$", "MKSTREAM")
        except ErrorReply as error:
            # An attempt without an answer may have created the group.
            if not (self.site.world.has_faults and str(error).startswith("BUSYGROUP")):
                raise

    async def publish(self, random, destination):
        for _ in range(random.choice([1, 1, 4])):
            if destination == PARCELS:
                async with self.packers.key_lock:
                    await self._send(random, destination, self.packers.key)
            else:
                await self._send(random, destination, destination)

    async def _send(self, random, destination, name):
        site, sender = self.site, random.choice(_SENDERS[destination])
        value = site.world.name(destination).encode()
        message = self.messages[value] = _Message(destination, now())
        try:
            await sender(site, name, value)
        except FAILURES as error:
            is_expected = site.world.has_faults or destination in self.may_refuse
            site.require(is_expected, "publisher refused", f"{sender.__name__}, {name}: {error!r}")
        else:
            message.is_confirmed = True

    async def publish_somewhere(self, random):
        await self.publish(random, random.choice(list(_SENDERS)))
        await asyncio.sleep(random.uniform(0.0, 0.8))

    async def publish_everywhere(self, random):
        for destination in _SENDERS:
            await self.publish(random, destination)

    async def visit(self, subscriber):
        """The operator may end a consumer at any time, so only the lack of messages is judged."""
        try:
            await subscriber.visit()
        except FAILURES:
            self.site.world.facts[f"operator: {type(subscriber).__name__} interrupted"] += 1

    @contextmanager
    def discarding(self, affected, *causes):
        """Excuses the messages that are sent before each subscriber's next visit after this."""
        for one in affected:
            one.causes.update(causes)
            one.begin_removal()
        yield
        for one in affected:
            one.end_removal()

    def _lacks(self, subscriber):
        return [
            value
            for value, one in self.messages.items()
            if one.destination == subscriber.source
            and one.is_confirmed
            and one.sent_at > subscriber.excused_until
            and value not in subscriber.received
            and value not in subscriber.cancelled
        ]

    async def _catch_up(self, subscriber):
        """One visit may not be enough: a pull ends at a record that has to be fetched."""
        received_before = None
        while self._lacks(subscriber) and len(subscriber.received) != received_before:
            received_before = len(subscriber.received)
            await self.visit(subscriber)

    async def find_loss(self):
        """Lets the subscribers catch up, and describes the messages that are nowhere."""
        behind = [one for one in self.subscribers if self._lacks(one)]
        await asyncio.gather(*map(self._catch_up, behind))
        missing = Counter(value for one in behind for value in self._lacks(one))
        # A dead letter that outlasts the policy of its queue goes to the queue's default target.
        for name in (*DEAD_LETTER_QUEUES, DEAD_LETTER_QUEUE):
            missing -= Counter(await self.site.values(name))
        lost = {one: [value for value in self._lacks(one) if value in missing] for one in behind}
        return "; ".join(f"{one} lacks {values[:3]}" for one, values in lost.items() if values)

    def check_routing(self):
        for one in self.subscribers:
            own = {value for value, sent in self.messages.items() if sent.destination == one.source}
            text = f"{one} has received {sorted(one.received - own)[:3]}"
            self.site.require(one.received <= own, "misrouted message", text)

    async def check_accounts(self):
        site, world = self.site, self.site.world
        accounts = {}
        for one in self.subscribers:
            queue = await site.insist(one.queue)
            described = await site.insist(site.client.admin.describe_subscription, *queue)
            accounts[one] = described.account
        for one, account in accounts.items():
            expected = self._expectation(one, accounts)
            world.violations += account_rules.violations(one, account, expected, world.facts)
            discarded = set(account_rules.by_cause(*account.removals)) - one.causes
            site.require(not discarded, "discarded instead of dead-lettered", (one, discarded))

    def _expectation(self, subscriber, accounts):
        sent = [one for one in self.messages.values() if one.destination == subscriber.source]
        # A queue that was deleted begins a new account, and each dead letter may be redriven.
        is_whole = "deletion" not in subscriber.causes
        confirmed = sum(one.is_confirmed for one in sent) if is_whole else 0
        most = len(sent) + _redriven_max(subscriber, accounts) if is_whole else NEVER
        acknowledged = 0 if subscriber.causes else len(subscriber.acknowledged_at)
        return account_rules.Expectation(
            {
                "received": (confirmed, most),
                "acknowledged": (acknowledged, len(subscriber.received)),
            },
            dict.fromkeys(sorted(subscriber.causes | self.dead_letter_causes), NEVER),
        )

    def sent_at(self, value):
        message = self.messages.get(value) or self.site.world.ledger.messages.get(value)
        return -NEVER if message is None else message.sent_at
