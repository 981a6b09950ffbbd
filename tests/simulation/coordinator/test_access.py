"""Checks the rights, quotas and audit of transactions."""

import json

import pytest

from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import routing_pb2 as routing
from tests.simulation.api.secured import QUEUE, TOPIC, refused, root, secured
from tests.simulation.coordinator.harness import (
    ABORT,
    ABORTED,
    COMMIT,
    COMMITTED,
    Client,
    ack,
    records,
    step,
)

DENIED = "PERMISSION_DENIED"


async def user(s, name, *rights):
    return Client(s.cluster, 2, await s.user(name, *rights))


@secured
async def test_a_step_needs_the_right_for_each_of_its_parts(s):
    worker = await user(s, "worker", "consume shop/jobs queue", "produce shop/done")
    owner = Client(s.cluster, 1, root)
    await owner.topics("shop/done", queue="queue", stream="readers")
    await owner.run(records(TOPIC, b"job"), end=COMMIT)
    mine, foreign = [(await owner.pull(TOPIC, name))[b"job"] for name in ("queue", "other")]
    position = messaging.CommitRequest(topic="shop/done", subscription="readers", positions=[{}])
    publish = routing.PublishRequest(namespace="shop", records=[{"subject": "jobs"}])
    reply_to = records("shop/done", b"1")
    reply_to.batch.records.records[0].headers.add(name="reply-to", value=b"default/secret")
    await owner.topics("secret")
    for request in [
        step(records("shop/done", b"1"), records(TOPIC, b"1")),
        step(reply_to),
        step(acks=[ack(mine), ack(foreign)]),
        step(positions=[position]),
        step(publishes=[publish]),
    ]:
        with refused(DENIED, "worker lacks"):
            await worker.send(request)
    disguised = ack(foreign)
    disguised.MergeFrom(messaging.AckRequest(**QUEUE))
    with refused("BAD_REQUEST", "another subscription"):
        await worker.run(acks=[disguised])
    # The session has the same name as that of root, and is another one.
    assert await worker.run(records("shop/done", b"1"), acks=[ack(mine)], end=COMMIT) == COMMITTED
    assert list(await owner.pull("shop/done", "queue")) == [b"1"]


@pytest.mark.longer
@secured
async def test_an_id_and_its_transactions_belong_to_their_principal(s):
    ann, bob = [await user(s, name, "produce shop/jobs") for name in ("ann", "bob")]
    observer = await user(s, "observer", "describe cluster")
    operator = await user(s, "operator", "admin cluster")
    with refused(DENIED, "may not produce or consume in bank"):
        await ann.open(namespace="bank")
    producer = await ann.open(namespace="shop")
    name = (await ann.send(step(records(TOPIC, b"1"), producer=producer))).transaction_id
    for call in bob.open(namespace="shop"), bob.run(producer=producer, end=ABORT):
        with refused(DENIED, "another principal"):
            await call
    with refused("TRANSACTION_NOT_FOUND"):
        await bob.abort(transaction_id=name)
    with refused(DENIED):
        await observer.abort(transaction_id=name)
    listed = [len((await one.listing()).transactions) for one in (ann, bob, observer)]
    assert listed == [1, 0, 1]
    assert (await operator.abort(transaction_id=name)).state == ABORTED
    await s.grant("bob", "produce transactional-id:shop/app")
    assert (await bob.open(namespace="shop")).epoch == 1
    entries = [json.loads(line) for line in (s.folder / "audit").read_text().splitlines()]
    audited = [(one["principal"], one["operation"], one["outcome"]) for one in entries]
    assert ("bob", "Transact", DENIED) in audited
    assert ("operator", "AbortTransaction", "OK") in audited


@pytest.mark.longer
@secured
async def test_a_principal_over_its_quota_can_still_end_its_transaction(s):
    ann = await user(s, "ann", "produce shop/jobs")
    await s.quota(principal="ann", produce_bytes_per_s=1_024)
    await ann.run(records(TOPIC, bytes(100_000)))
    with refused("THROTTLED"):
        await ann.run(records(TOPIC, b"1"), step=1)
    assert await ann.run(step=1, end=COMMIT) == COMMITTED
