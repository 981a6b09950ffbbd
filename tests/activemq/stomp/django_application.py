"""Publishes and consumes with a Django library, and prints the numbers received by destination.

The arguments are the library, the broker's endpoint, a unique name, and a file for the database.
"""

import json
import sys
from functools import partial
from queue import Queue

import django
import stomp
from django.conf import settings
from django.core.management import call_command
from django.utils.module_loading import import_string

NUMBERS = range(3)
PATIENCE_S = 30


def taken(received: Queue) -> list[int]:
    return [received.get(timeout=PATIENCE_S) for _ in NUMBERS]


def wait_until_subscribed(connection) -> None:
    """Neither library asks for a receipt, and that of a later frame covers its SUBSCRIBE."""
    receipts = Queue()
    listener = stomp.ConnectionListener()
    listener.on_receipt = receipts.put
    connection.set_listener("receipts", listener)
    connection.abort(connection.begin(receipt="subscribed"))
    receipts.get(timeout=PATIENCE_S)


def acknowledge(payload, received: Queue) -> None:
    payload.ack()
    received.put(payload.body["number"])


def django_stomp(name: str) -> dict[str, list[int]]:
    publisher = import_string("django_stomp.builder.build_publisher")(name)
    build_listener = import_string("django_stomp.builder.build_listener")
    virtual = f"VirtualTopic.{name}"
    sources = {
        "existing queue": f"/queue/{name}.existing",
        "queue": f"/queue/{name}.new",
        "topic": f"/topic/{name}",
        "same topic": f"/topic/{name}",
        "durable topic": f"/topic/{name}",
        "virtual topic": f"/queue/Consumer.billing.{virtual}",
    }
    inboxes = {}
    for kind, source in sources.items():
        received = inboxes[kind] = Queue()
        listener = build_listener(source, durable_topic_subscription=kind == "durable topic")
        listener.start(partial(acknowledge, received=received), wait_forever=False)
        wait_until_subscribed(listener._connection)
    targets = (sources["existing queue"], sources["queue"], sources["topic"], f"/topic/{virtual}")
    for target in targets:
        for number in NUMBERS:
            publisher.send({"number": number}, target)
    return {kind: sorted(taken(received)) for kind, received in inboxes.items()}


def django_outbox_pattern(name: str) -> dict[str, list[int]]:
    """Publishes while the consumer is stopped, and rejects the messages of the topic."""
    call_command("migrate", verbosity=0)
    outbox = import_string("django_outbox_pattern.models.Published").objects
    new_producer = import_string("django_outbox_pattern.factories.factory_producer")
    new_consumer = import_string("django_outbox_pattern.factories.factory_consumer")

    def consume(source: str, outcome: str) -> list[int]:
        def handle(payload) -> None:
            getattr(payload, outcome)()
            received.put(payload.body["number"])

        received = Queue()
        consumer = new_consumer()
        consumer.start(handle, source)
        numbers = taken(received)
        consumer.stop()
        return numbers

    results = {}
    for kind, source, outcome in (
        ("existing queue", f"/queue/{name}.existing", "save"),
        ("exchange", f"/exchange/amq.direct/{name}.routed", "save"),
        ("topic", f"/topic/{name}", "nack"),
    ):
        first = new_consumer()
        first.start(None, source)
        wait_until_subscribed(first.connection)
        first.stop()
        for number in NUMBERS:
            outbox.create(destination=source, body={"number": number})
        new_producer().publish_message_from_database()
        results[kind] = consume(source, outcome)
    results["dead letters"] = consume(f"/queue/DLQ.{name}", "save")
    return results


def main(library: str, endpoint: str, name: str, database: str) -> None:
    host, port = endpoint.split(":")
    settings.configure(
        INSTALLED_APPS=[library],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}},
        STOMP_SERVER_HOST=host,
        STOMP_SERVER_PORT=port,
        DJANGO_OUTBOX_PATTERN={
            "DEFAULT_STOMP_HOST_AND_PORTS": [(host, int(port))],
            "DEFAULT_PRODUCER_WAITING_TIME": 0,
        },
    )
    django.setup()  # The libraries can be imported only after this.
    run = django_stomp if library == "django_stomp" else django_outbox_pattern
    print(json.dumps(run(name)))


if __name__ == "__main__":
    main(*sys.argv[1:])
