"""Calls the SQS protocol of simulated nodes, as the listener does."""

import asyncio
import json
from contextlib import contextmanager

import pytest

from node.api.context import RequestContext
from node.api.records import decode_delivery
from node.protocols.sqs.exchange import SqsRequest
from node.protocols.sqs.protocol import SqsProtocol
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.harness import simulated

ACCOUNT = "123456789012"
FIFO = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}


def arn(name):
    return f"arn:aws:sqs:us-east-1:{ACCOUNT}:{name}"


def redrive(target, receives):
    return json.dumps({"deadLetterTargetArn": arn(target), "maxReceiveCount": receives})


def bodies(messages):
    return [message["Body"] for message in messages]


class CallError(Exception):
    def __init__(self, response):
        super().__init__(f"{response.error_code}: {json.loads(response.body)['message']}")
        self.response = response


@contextmanager
def fails(code, match=""):
    with pytest.raises(CallError, match=f"^{code}: .*{match}") as caught:
        yield caught


class Sqs:
    """Sends JSON requests to one node. Queues are given by name."""

    def __init__(self, cluster, node_id=1, context=RequestContext):
        self.cluster, self.node_id, self.context = cluster, node_id, context
        self.api = cluster.nodes[node_id].services.api
        self.protocol = SqsProtocol(self.api, account=ACCOUNT, region="us-east-1")
        self.base_url = f"http://node-{node_id}:9460"
        self.warning = ""

    def on(self, node_id):
        return Sqs(self.cluster, node_id, self.context)

    def url(self, name):
        return f"{self.base_url}/{ACCOUNT}/{name}"

    async def call(self, operation, queue=None, **parameters):
        if queue is not None:
            parameters["QueueUrl"] = self.url(queue)
        target, body = f"AmazonSQS.{operation}", json.dumps(parameters).encode()
        request = SqsRequest("POST", "/", "", target, "", body, self.base_url)
        response = await self.protocol.handle(request, self.context())
        assert response.operation == operation
        if response.status != 200:
            raise CallError(response)
        self.warning = response.headers.get("x-quorumq-warning", "")
        return json.loads(response.body)

    async def create(self, name, **attributes):
        attributes = {key: str(value) for key, value in attributes.items()}
        return (await self.call("CreateQueue", QueueName=name, Attributes=attributes))["QueueUrl"]

    async def set(self, name, **attributes):
        await self.call("SetQueueAttributes", name, Attributes=attributes)

    async def attributes(self, name, *names):
        result = await self.call("GetQueueAttributes", name, AttributeNames=names or ["All"])
        return result.get("Attributes", {})

    async def counts(self, name):
        """Returns how many messages are visible, in flight and delayed."""
        names = [f"ApproximateNumberOfMessages{kind}" for kind in ("", "NotVisible", "Delayed")]
        found = await self.attributes(name, *names)
        return tuple(int(found[one]) for one in names)

    async def send(self, name, body, **parameters):
        return await self.call("SendMessage", name, MessageBody=body, **parameters)

    async def batch(self, operation, name, entries):
        numbered = [{"Id": str(number), **entry} for number, entry in enumerate(entries)]
        return await self.call(f"{operation}Batch", name, Entries=numbered)

    async def receive(self, name, count=10, **parameters):
        parameters = {"AttributeNames": ["All"], "MessageAttributeNames": ["All"], **parameters}
        result = await self.call("ReceiveMessage", name, MaxNumberOfMessages=count, **parameters)
        return result.get("Messages", [])

    async def delete(self, name, message):
        await self.call("DeleteMessage", name, ReceiptHandle=message["ReceiptHandle"])

    async def hide(self, name, message, seconds):
        handle = message["ReceiptHandle"]
        await self.call(
            "ChangeMessageVisibility", name, ReceiptHandle=handle, VisibilityTimeout=seconds
        )

    async def drain(self, name):
        """Receives and deletes until nothing arrives for two seconds."""
        drained = []
        while messages := await self.receive(name, WaitTimeSeconds=2):
            handles = [{"ReceiptHandle": message["ReceiptHandle"]} for message in messages]
            assert (await self.batch("DeleteMessage", name, handles))["Failed"] == []
            drained += messages
        return drained

    async def create_topic(self, name, **config):
        request = admin.CreateTopicRequest(name=name, config=config)
        await self.api.admin.create_topic(request, self.context())

    async def pull(self, name):
        """Receives records as a native client does."""
        request = pb.PullRequest(
            topic=name, subscription="queue", request_id="1", max_records=10, wait_ms=1000
        )
        response = await self.api.receive(request, self.context())
        return [one.record for part in response.deliveries for one in decode_delivery(part)]

    async def crash_leader(self, name):
        """Kills the leader of the queue's first partition. Returns a client of another node."""
        topic = self.cluster.brokers()[0].controller.catalog.topic_by_name(f"default/{name}")
        group_id = topic.group_ids[0]
        leader = self.cluster.leader(group_id)
        (victim,) = (
            node
            for node in self.cluster.nodes.values()
            if node.broker.replicas.get(group_id) is leader
        )
        await victim.crash()
        return self.on(victim.node_id % 3 + 1)


async def timed(awaitable):
    """Returns the result, and the virtual seconds that it took."""
    loop = asyncio.get_running_loop()
    started = loop.time()
    return await awaitable, loop.time() - started


@simulated(nodes=1, until_s=3_600).extend
async def with_sqs(cluster):
    yield Sqs(cluster)
