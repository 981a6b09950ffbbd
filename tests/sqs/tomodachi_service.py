"""Runs a tomodachi service that publishes to its own handlers, and prints what they received."""

import json
import os
from urllib.parse import urlsplit

import tomodachi
from tomodachi.envelope.json_base import JsonBase

NAME = os.environ["SERVICE_NAME"]
EXPECTED = 7


class Service(tomodachi.Service):
    name = NAME
    message_envelope = JsonBase

    def __init__(self):
        self.received = {"all": [], "large": [], "steps": []}

    def note(self, handler, data):
        self.received[handler].append(data)
        if sum(map(len, self.received.values())) == EXPECTED:
            print(json.dumps(self.received), flush=True)
            os._exit(0)  # A graceful stop would wait for the long polls.

    @tomodachi.aws_sns_sqs(NAME, queue_name=f"{NAME}-all")
    async def on_order(self, data):
        self.note("all", data)

    @tomodachi.aws_sns_sqs(
        NAME, queue_name=f"{NAME}-large", filter_policy={"amount": [{"numeric": [">", 100]}]}
    )
    async def on_large_order(self, data):
        self.note("large", data)

    @tomodachi.aws_sns_sqs(f"{NAME}-steps", queue_name=f"{NAME}-steps.fifo", fifo=True)
    async def on_step(self, data):
        self.note("steps", data)

    async def _started_service(self):
        for amount in (5, 500):
            await tomodachi.aws_sns_sqs_publish(
                self, amount, NAME, message_attributes={"amount": amount}
            )
        for step in ("a", "b", "a", "c", "d"):
            await tomodachi.aws_sns_sqs_publish(
                self, step, f"{NAME}-steps", group_id="order", deduplication_id=step
            )


if __name__ == "__main__":
    assert urlsplit(os.environ["AWS_ENDPOINT_URL"]).hostname == "127.0.0.1"
    tomodachi.run(
        os.path.relpath(__file__), "--production", "--log-level", "warning", "--logger", "json"
    )
