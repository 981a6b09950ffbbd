"""Calls every operation of SQS."""

from node.protocols.sqs.shapes import REQUESTS
from tests.simulation.api.secured import caller
from tests.simulation.sqs.harness import CallError, Sqs, arn, redrive


def _parameters(shape, draw, client):
    makers = {
        "QueueUrl": lambda: client.url(draw.name()),
        "QueueName": draw.name,
        "SourceArn": lambda: arn(draw.name()),
        "MessageBody": lambda: "own",
        "Id": lambda: "1",
        "ReceiptHandle": lambda: draw.world.ids["receipt"],
        "VisibilityTimeout": lambda: 0,
        "AttributeNames": lambda: ["All"],
        "Tags": lambda: {"a": "b"},
        "TagKeys": lambda: ["a"],
        "Label": lambda: "a",
        "Entries": lambda: [_parameters(shape["Entries"].item, draw, client)],
    }
    if draw.chance(0.5):
        makers["DestinationArn"] = lambda: arn(draw.name())
        makers["Attributes"] = lambda: {"RedrivePolicy": redrive(draw.name(), 1)}
        makers["MessageAttributes"] = lambda: {
            "reply-to": {"DataType": "String", "StringValue": draw.reply_address()}
        }
    return {name: makers[name]() for name in shape if name in makers}


async def _call(session, operation, parameters):
    try:
        session.note(await _client(session).call(operation, **parameters))
    except CallError as error:
        session.note(error)


def _client(session):
    return Sqs(session.world.cluster, session.node.node_id, caller(session.token))


async def command(session, draw):
    operation = draw.choice(list(REQUESTS))
    await _call(session, operation, _parameters(REQUESTS[operation], draw, _client(session)))


async def send(session, name, body):
    await _call(session, "SendMessage", {"queue": name, "MessageBody": body.decode()})


async def read(session, name):
    await _call(session, "ReceiveMessage", {"queue": name, "WaitTimeSeconds": 1})
