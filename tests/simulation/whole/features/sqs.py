"""Sends, receives, deletes and changes visibility over SQS."""

from tests.simulation.sqs.harness import CallError, Sqs
from tests.simulation.whole.ledger import now

_VISIBILITY_S = 2


async def _call(world, random, request):
    node = await world.some_node(random)
    async with node.request():
        return await request(Sqs(world.cluster, node.node_id))


async def _batch(world, random, operation, queue, entries):
    """Returns the failure of each entry, or None."""
    result = await _call(world, random, lambda sqs: sqs.batch(operation, queue.name, entries))
    failures = {int(one["Id"]): one for one in result["Failed"]}
    return [failures.get(number) for number in range(len(entries))]


def _entry(message, queue):
    entry = {"MessageBody": message.value.decode(), "MessageGroupId": message.key.decode()}
    if queue.is_fifo:
        entry["MessageDeduplicationId"] = message.value.decode()
    elif message.delay_ms:
        entry["DelaySeconds"] = message.delay_ms // 1000
    return entry


async def produce(world, random, route):
    if route.exchange:
        return
    (queue,) = route.queues
    for batch in world.batches(random, route, "SQS", "dedup_id" if queue.is_fifo else "delay_ms"):
        entries = [_entry(message, queue) for message in batch]
        try:
            failures = await _batch(world, random, "SendMessage", queue, entries)
        except CallError as error:
            failures = [{"Code": error.response.error_code}] * len(batch)
        except TimeoutError as error:
            failures = [{"Code": repr(error)}] * len(batch)
        for message, failure in zip(batch, failures, strict=True):
            if failure is None:
                message.confirm()
            elif "OverLimit" in failure["Code"]:
                message.refuse(is_full=True)
            else:
                world.tolerate(failure)
        await world.pause(random)


async def consume(world, random, queue):
    name = world.name("SQS")

    def receive(sqs):
        count, wait_s = random.choice([1, 10]), random.choice([0, 1])
        return sqs.receive(
            queue.name, count, WaitTimeSeconds=wait_s, VisibilityTimeout=_VISIBILITY_S
        )

    for _ in world.rounds(random):
        with world.tolerating(CallError, TimeoutError, queue=queue):
            asked_at = now()
            messages = await _call(world, random, receive)
            values = [one["Body"].encode() for one in messages]
            handlings = world.received(
                queue, name, values, asked_at=asked_at, lease_s=_VISIBILITY_S
            )
            await world.work_on(random, handlings, "ack", "retry", "abandon")
            await _settle(world, random, queue, dict(zip(handlings, messages, strict=True)))


async def _settle(world, random, queue, messages):
    hide = {"VisibilityTimeout": random.choice([0, 1])}
    for action, operation, more in (
        ("ack", "DeleteMessage", {}),
        ("retry", "ChangeMessageVisibility", hide),
    ):
        if chosen := [one for one in messages if one.action == action]:
            entries = [{"ReceiptHandle": messages[one]["ReceiptHandle"], **more} for one in chosen]
            failures = await _batch(world, random, operation, queue, entries)
            for one, failure in zip(chosen, failures, strict=True):
                if failure is None:
                    one.confirm()
                else:
                    world.lost_lease(one, failure)
