"""Has the rows of SQS and SNS."""

from functools import partial

from node.protocols.sqs import shapes
from node.protocols.sqs.queue_attributes import WRITABLE
from node.protocols.sqs.sns import shapes as sns_shapes
from tests.simulation.matrix import receivers
from tests.simulation.removals import table as t
from tests.simulation.removals.scenes import Queue, Scene, Subscription, moment
from tests.simulation.removals.table import Row, Table
from tests.simulation.sqs.harness import arn, redrive
from tests.simulation.sqs.sns_harness import Sns

_QUERIES = ("Get", "List")
_RETENTION = {"MessageRetentionPeriod": "60"}  # the lowest
_REFUSAL = f"UnsupportedOperation: .*{t.PROTECTED}"


class _SqsQueue(Scene):
    async def create(self):
        await self.clients.sqs.create(self.name)


_BOTH = (_SqsQueue, Queue)


def _operation(name, removes=t.nothing, **options):
    return Row(name, lambda scene: scene.clients.sqs.call(name, scene.name), removes, **options)


def _setting(attributes, removes=t.nothing, **options):
    def act(scene):
        return scene.clients.sqs.set(scene.name, **attributes)

    return Row(" ".join(("SetQueueAttributes", *attributes)), act, removes, on=_BOTH, **options)


def _create_again(scene):
    return scene.clients.sqs.create(scene.name, **_RETENTION)


def _redrive_source_to_queue(scene):
    return scene.clients.sqs.set(scene.neighbours[0], RedrivePolicy=redrive(scene.name, 1))


def _redrive_to_target(scene):
    return scene.clients.sqs.set(scene.name, RedrivePolicy=redrive(scene.neighbours[0], 1))


def _add_target(scene):
    return scene.add_neighbour("target")


async def _make_dead_letter_queue(scene):
    await _add_target(scene)
    await scene.clients.sqs.set(scene.neighbours[0], RedrivePolicy=redrive(scene.name, 9))


def _move(scene, **options):
    ends = {"SourceArn": arn(scene.name), "DestinationArn": arn(scene.neighbours[0])}
    return scene.clients.sqs.call("StartMessageMoveTask", **ends, **options)


async def _cancel_move(scene):
    task = await _move(scene, MaxNumberOfMessagesPerSecond=1)
    await moment()
    await scene.clients.sqs.call("CancelMessageMoveTask", TaskHandle=task["TaskHandle"])


class _DeletingInBatches(receivers.Sqs):
    async def _acknowledge(self, message):
        entry = {"ReceiptHandle": message["ReceiptHandle"]}
        await self.clients.sqs.batch("DeleteMessage", self.queue.name, [entry])


class _Returning(receivers.Sqs):
    async def _acknowledge(self, message):
        await self.clients.sqs.hide(self.queue.name, message, 0)


def _operations(requests):
    return [name for name in requests if not name.startswith(_QUERIES)]


_moving = partial(Row, on=(_SqsQueue,), prepare=_make_dead_letter_queue, needs_space=True)

SQS = Table(
    "sqs",
    lambda _clients: [*_operations(shapes.REQUESTS), *WRITABLE],
    [
        _operation("PurgeQueue", t.everything, on=_BOTH),
        _operation("DeleteQueue", t.everything, on=_BOTH),
        Row("CreateQueue", _create_again, on=(*_BOTH, Subscription), error="QueueNameExists"),
        _setting(_RETENTION, t.waiting),
        _setting({"VisibilityTimeout": "1", "MaximumMessageSize": "1024", "DelaySeconds": "900"}),
        Row("RedrivePolicy", _redrive_to_target, on=_BOTH, prepare=_add_target),
        t.releasing_letters("RedrivePolicy", _redrive_source_to_queue, prepare=Scene.add_source),
        _moving("StartMessageMoveTask", _move),
        _moving("CancelMessageMoveTask", _cancel_move, error="Only a running task"),
        Row(
            "SendMessage", lambda scene: scene.clients.sqs.send(scene.name, "99"), needs_space=True
        ),
        t.consuming("ReceiveMessage DeleteMessage", receivers.Sqs, on=_BOTH),
        t.consuming("DeleteMessageBatch", _DeletingInBatches),
        t.consuming("ChangeMessageVisibility", _Returning, removes=t.nothing),
    ],
    {
        "It repeats an operation that has a row.": "SendMessageBatch ChangeMessageVisibilityBatch",
        t.ACCESS: "AddPermission RemovePermission Policy RedriveAllowPolicy",
        "It is only reported back.": """TagQueue UntagQueue KmsMasterKeyId SqsManagedSseEnabled
            KmsDataKeyReusePeriodSeconds FifoThroughputLimit""",
        "It is fixed at creation.": "FifoQueue",
        "It affects only later sends and receives.": """ContentBasedDeduplication
            DeduplicationScope ReceiveMessageWaitTimeSeconds""",
    },
    _REFUSAL,
    age_s=62,
)


class _SnsSubscriber(_SqsQueue):
    """Subscribes to an SNS topic of the same name."""

    async def create(self):
        await super().create()
        self.sns = Sns(self.clients.sqs)
        await self.sns.create(self.name)
        self.arn = await self.sns.subscribe(self.name, self.name)


_subscribed = partial(Row, on=(_SnsSubscriber,))

SNS = Table(
    "sns",
    lambda _clients: _operations(sns_shapes.REQUESTS),
    [
        _subscribed("CreateTopic", lambda s: s.sns.create(s.name)),
        _subscribed("Subscribe", lambda s: s.sns.subscribe(s.name, s.name)),
        _subscribed("DeleteTopic", lambda s: s.sns.call("DeleteTopic", s.name)),
        _subscribed("Unsubscribe", lambda s: s.sns.call("Unsubscribe", SubscriptionArn=s.arn)),
        _subscribed(
            "SetSubscriptionAttributes",
            lambda s: s.sns.set(s.arn, FilterPolicy='{"parity": ["odd"]}'),
        ),
    ],
    {
        "It sends as SendMessage does.": "Publish PublishBatch",
        t.ACCESS: "AddPermission RemovePermission",
        "It is only reported back.": "TagResource UntagResource",
        "It affects only later messages.": "SetTopicAttributes ConfirmSubscription",
    },
    _REFUSAL,
)
