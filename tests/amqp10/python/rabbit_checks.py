"""Runs RabbitMQ's AMQP 1.0 client. See programs.py for the arguments."""

import sys

import rabbitmq_amqp_python_client as rmq


class Inbox(rmq.AMQPMessagingHandler):
    def __init__(self, count):
        super().__init__()
        self.count = count
        self.bodies = []

    def on_amqp_message(self, event):
        if not event.delivery.settled:
            self.delivery_context.accept(event)
        self.bodies.append(bytes(event.message.body).decode())

    def wait(self, connection):
        # `Consumer.run` can only end together with the connection.
        connection._conn.wait(lambda: len(set(self.bodies)) >= self.count)
        return self.bodies


def send_numbers(connection, address, numbers):
    publisher = connection.publisher(address)
    for number in numbers:
        message = rmq.Message(
            body=b"%d" % number,
            application_properties={"n": number},
            annotations={"x-stream-filter-value": str(number)},
        )
        assert publisher.publish(message).remote_state == rmq.OutcomeState.ACCEPTED
    publisher.close()


def receive(connection, address, count, options=None):
    inbox = Inbox(count)
    consumer = connection.consumer(address, inbox, options)
    bodies = inbox.wait(connection)
    consumer.close()
    return bodies


def checks(connection, name):
    management = connection.management()
    management.declare_queue(rmq.QuorumQueueSpecification(name, max_len=10))
    management.declare_exchange(rmq.ExchangeSpecification(name))
    binding = management.bind(rmq.ExchangeToQueueBindingSpecification(name, name, "a b"))
    send_numbers(connection, rmq.AddressHelper.exchange_address(name, "a b"), range(2))
    assert management.queue_info(name).message_count == 2
    management.unbind(binding)
    management.delete_exchange(name)
    print("topology")

    assert receive(connection, f"/queues/{name}", 2) == ["0", "1"]
    assert management.purge_queue(name) == 0
    management.delete_queue(name)
    print("outcomes")

    inbox = Inbox(1)
    direct = rmq.ConsumerOptions(rmq.ConsumerSettleStrategy.DirectReplyTo)
    send_numbers(connection, connection.consumer(None, inbox, direct).address, [7])
    assert inbox.wait(connection) == ["7"]
    print("requests")

    management.declare_queue(rmq.StreamSpecification(name))
    send_numbers(connection, f"/queues/{name}", range(4))
    filters = rmq.StreamFilterOptions(values=["1", "3"], sql="n > 1")
    options = rmq.StreamConsumerOptions(rmq.OffsetSpecification.first, filters)
    assert receive(connection, f"/queues/{name}", 1, options) == ["3"]
    print("stream")


def connect(nodes):
    uris = [f"amqp://guest:guest@{node}/" for node in nodes.split(",")]
    connection = rmq.Environment(uris=uris).connection()
    connection.dial()
    return connection


def main(mode, nodes, name):
    connection = connect(nodes)
    if mode == "failover":
        send_numbers(connection, f"/queues/{name}", range(20))
        input("ready\n")
        connection = connect(nodes)  # The library itself recovers only from an orderly close.
        send_numbers(connection, f"/queues/{name}", range(20, 40))
        print(*receive(connection, f"/queues/{name}", 40), sep="\n")
    else:
        checks(connection, name)
    connection.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
