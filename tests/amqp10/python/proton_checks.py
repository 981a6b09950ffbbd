"""Runs Qpid Proton. See programs.py for the arguments."""

import sys
from uuid import uuid4

from proton import Delivery, Message, symbol, ulong
from proton.handlers import IOHandler, MessagingHandler
from proton.reactor import Container
from proton.utils import BlockingConnection


class SocketHandler(IOHandler):
    """Avoids an AttributeError in Proton 0.40, when one poll finds both the end of a connection and
    its heartbeat due. That is likely after `Failover` has blocked for a while."""

    def on_selectable_expired(self, event):
        if not event.selectable.is_terminal:
            super().on_selectable_expired(event)


class Failover(MessagingHandler):
    """Lets the library reconnect and reattach the sender."""

    def __init__(self, nodes, address):
        super().__init__()
        self.nodes = nodes
        self.address = address
        self.accepted = 0
        self.seen = set()

    def on_start(self, event):
        event.container.create_sender(event.container.connect(urls=self.nodes), self.address)

    def on_link_opened(self, event):
        if event.link.is_sender:
            for number in range(self.accepted, self.accepted + 20):
                event.link.send(Message(str(number)))

    def on_accepted(self, event):
        self.accepted += 1
        if self.accepted == 20:
            input("ready\n")
        elif self.accepted == 40:
            event.container.create_receiver(event.connection, self.address)

    def on_message(self, event):
        print(event.message.body)
        self.seen.add(event.message.body)
        if len(self.seen) == 40:
            event.connection.close()


def checks(nodes, address):
    requester, responder = map(BlockingConnection, nodes[:2])
    replies = requester.create_receiver(None, dynamic=True)
    body = {symbol("id"): uuid4(), "list": [ulong(1), None], "text": "é" * 200_000}
    requester.create_sender(address).send(Message(body, reply_to=replies.remote_source.address))
    receiver = responder.create_receiver(address)
    assert receiver.receive().body == body
    print("bodies")

    receiver.settle(Delivery.RELEASED)
    request = receiver.receive()
    assert (request.delivery_count, request.first_acquirer) == (0, False)
    receiver.accept()
    print("outcomes")

    responder.create_sender(None).send(Message("pong", address=request.reply_to))
    assert replies.receive().body == "pong"
    print("requests")
    requester.close()
    responder.close()


if __name__ == "__main__":
    mode, listed, name = sys.argv[1:]
    if mode == "failover":
        failover = Failover(listed.split(","), f"/queues/{name}")
        Container(failover, global_handler=SocketHandler()).run()
    else:
        checks(listed.split(","), f"/queue/{name}")
