"""Runs transactions through the broker API of a simulated cluster."""

import asyncio
from contextlib import contextmanager

import pytest

from node.api.context import RequestContext
from node.api.records import decode_delivery
from node.base.rpc.errors import RequestRefused
from node.store.metadata.coordinator_placement import group_among
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import errors_pb2 as errors
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import transactions_pb2 as pb
from quorumq.v1.records_pb2 import Record, RecordBatch
from tests.simulation.api.adapters import api_of, stored

COMMIT, ABORT = pb.TRANSACTION_END_COMMIT, pb.TRANSACTION_END_ABORT
OPEN, COMMITTED, ABORTED = (
    pb.TRANSACTION_STATE_OPEN,
    pb.TRANSACTION_STATE_COMMITTED,
    pb.TRANSACTION_STATE_ABORTED,
)


def records(topic, *values, keyed=False, **fields):
    listed = [Record(key=value if keyed else None, value=value) for value in values]
    batch = RecordBatch(record_count=len(listed), records={"records": listed})
    return pb.TransactionRecords(topic=topic, batch=batch, **fields)


def step(*batches, number=1, **fields):
    if "producer" not in fields:
        fields.setdefault("session", "s")
    return pb.TransactRequest(number=number, records=batches, **fields)


def ack(*receipts):
    return messaging.AckRequest(settlements=[{"receipts": receipts, "ack": {}}])


@contextmanager
def aborted(cause, match=""):
    with pytest.raises(RequestRefused, match=f"^TRANSACTION_ABORTED: .*{match}") as caught:
        yield
    assert errors.Reason.Name(caught.value.error.cause) == f"REASON_{cause}"


class Client:
    """Calls one node. `context` returns the context of each call."""

    def __init__(self, cluster, node_id=1, context=RequestContext):
        self.cluster = cluster
        self.node_id = node_id
        self.context = context
        self._pulls = 0

    @property
    def api(self):
        return api_of(self.cluster, self.node_id)

    async def topics(self, *names, queue=None, stream=None, **config):
        for name in names:
            request = admin.CreateTopicRequest(name=name, config=config)
            await self.api.admin.create_topic(request, self.context())
            for kind, subscription in ("QUEUE", queue), ("STREAM", stream):
                if subscription:
                    request = admin.CreateSubscriptionRequest(
                        topic=name, name=subscription, config={"kind": f"SUBSCRIPTION_KIND_{kind}"}
                    )
                    await self.api.admin.create_subscription(request, self.context())

    async def send(self, request):
        copy = pb.TransactRequest.FromString(request.SerializeToString())
        return await self.api.transactions.transact(copy, self.context())

    async def run(self, *batches, **fields):
        """Returns the state after a step."""
        return (await self.send(step(*batches, **fields))).state

    async def open(self, transactional_id="app", **fields):
        request = pb.OpenTransactionalProducerRequest(transactional_id=transactional_id, **fields)
        opened = await self.api.transactions.open_transactional_producer(request, self.context())
        return opened.producer

    async def listing(self, **fields):
        request = pb.ListTransactionsRequest(**fields)
        return await self.api.transactions.list_transactions(request, self.context())

    async def describe(self, **fields):
        request = pb.DescribeTransactionRequest(**fields)
        found = await self.api.transactions.describe_transaction(request, self.context())
        return found.transaction

    async def abort(self, **fields):
        request = pb.AbortTransactionRequest(**fields)
        return (await self.api.transactions.abort_transaction(request, self.context())).transaction

    async def values(self, topic):
        """Returns the committed values, by partition and offset."""
        return [one.value for _, one in sorted((await stored(self.api, topic)).items())]

    async def pull(self, topic, subscription, **fields):
        """Returns the receipts by value."""
        self._pulls += 1
        request = messaging.PullRequest(
            topic=topic,
            subscription=subscription,
            request_id=str(self._pulls),
            **{"max_records": 100, "wait_ms": 3_000, **fields},
        )
        response = await self.api.receive(request, self.context())
        return {
            one.record.value: receipt
            for delivery in response.deliveries
            for one, receipt in zip(decode_delivery(delivery), delivery.receipts, strict=True)
        }


def internal_topic(cluster):
    return cluster.brokers()[0].catalog.transactions_topic()


def coordinator_of(cluster, key):
    return group_among(internal_topic(cluster).group_ids, key)


def leading_node(cluster, group_id):
    leader = cluster.leader(group_id)
    return next(
        node
        for node in cluster.nodes.values()
        if node.is_up and node.broker.replicas.get(group_id) is leader
    )


def machines(cluster):
    return [local.store.machine for one in cluster.brokers() for local in one.replicas.all()]


async def at_rest(cluster):
    """Waits until no replica has an unfinished transaction."""

    def is_at_rest():
        return not any(one.transactions.open or one.coordinator.due_ms for one in machines(cluster))

    await cluster.until(is_at_rest, "end of all transactions", within_s=120)
    await asyncio.sleep(0)
