"""Produces over the Kafka protocol, and compares what Kafka and native readers find in a topic."""

import asyncio
from collections import Counter
from random import Random

from tests.simulation.kafka import records
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.whole.ledger import NEVER


async def _connect(world, random):
    return KafkaCluster.connect(world.cluster, (await world.some_node(random)).node_id)


def _encoded(values):
    """Chooses a compression, and whether a leader can store the batch as it arrives. Only Kafka's
    clients see a header without a name, for which the batch has to be transcoded."""
    choices = Random(b"".join(values))  # This leaves the run's own random numbers as they are.
    headers = [("", b"")] if choices.random() < 0.3 else []
    form = choices.choice(("none", "gzip", "framed snappy", "lz4", "zstd"))
    return records.batch_of(*values, key=b"k", headers=headers, form=form)


async def produce(world, random, route):
    if route.exchange:
        return
    client = await _connect(world, random)
    # Kafka clients choose partitions themselves, so this key is not shared with other producers.
    for batch in world.batches(random, route, "Kafka", keys="k"):
        data = _encoded([message.value for message in batch])
        result = await records.produce(client, data, topic=route.key)
        if isinstance(result, int):
            world.facts["produced over Kafka"] += len(batch)
            for message in batch:
                message.confirm()
        elif result != "NOT_LEADER_OR_FOLLOWER" and not route.may_refuse:
            world.tolerate(result)
        await world.pause(random)
    client.close()


async def operate(world, random):
    async def check_topics():
        for queue in world.layout.queues:
            # The other topics remove what their queue has settled, and a redrive removes records.
            if queue.kind == "subscription" and queue.role == "work":
                await _check_topic(world, random, queue)

    world.after_drain.append(check_topics)


async def _check_topic(world, random, queue):
    """Compaction may remove a record only if a later one of its partition has the same key."""
    fetched = await _fetch_all(world, random, queue)
    async with world.client.reader(queue.name, follow=False) as reader:
        stored = [record async for record in reader]
    values = [record.value for record in stored]
    first = {record.offset: record.value for record in stored if record.partition == 0}
    if not (first.items() <= fetched.items() if queue.is_compacted else first == fetched):
        world.violations.append(("readers disagree", f"Kafka read {fetched}, native {first}"))
    world.facts["read by Kafka"] += len(fetched)
    if fetched:
        world.acted_on("kafka", queue.name)
    entries = [(world.ledger.messages[one.value], one.partition) for one in stored]
    for message in world.ledger.messages.values():
        if queue not in message.route.queues or message.confirmed_at == NEVER:
            continue
        if rule := broken_log_rule(message, queue, entries):
            world.violations.append((rule, f"{message} in {queue.name}"))
        elif message.value not in values:
            world.facts["record removed by compaction"] += 1


def broken_log_rule(message, queue, entries):
    """Judges a confirmed message. `entries` has each stored SentMessage with its partition."""
    counts = Counter(partition for one, partition in entries if one is message)
    if not counts:
        is_replaced = any(_may_replace(*entry, message, queue) for entry in entries)
        return "" if queue.is_compacted and is_replaced else "lost from the log"
    copies_max = message.route.reachable().count(queue)
    if message.may_be_stored_again(queue):
        added = counts.pop(queue.partitions - 1, 0)
        return "stored twice" if max(added, counts.total()) > copies_max else ""
    return "stored twice" if counts.total() > copies_max else ""


def _may_replace(later, partition, earlier, queue):
    """Returns whether a stored message may follow another of its key in the same partition."""
    if later.key != earlier.key:
        return False
    if later.route.queues[0].role == "delay":
        return True
    if queue.has_grown and partition == queue.partitions - 1:
        if earlier.confirmed_at < queue.growth_began_at:
            return False  # It is in an older partition.
        if later.may_be_stored_again(queue, since=earlier.sent_at):
            return True
    return later.confirmed_at >= earlier.sent_at


async def _fetch_all(world, random, queue):
    """Returns the values of the first partition by offset."""
    values, offset = {}, 0
    client = await _connect(world, random)
    async with asyncio.timeout(30):
        while True:
            (found,) = await records.fetch(client, offset, topic=queue.name, max_wait_ms=0)
            if found.error_code:
                client.close()
                await asyncio.sleep(0.02)
                client = await _connect(world, random)
            elif more := {n: v for n, v in records.values_in(found).items() if n >= offset}:
                values |= more
                offset = max(values) + 1
            elif offset >= found.high_watermark:
                client.close()
                return values
            elif found.records:
                offset += 1  # An abort marker stands for records that readers do not see.
            else:
                await asyncio.sleep(0.02)  # The next record is on its way from the remote store.
