"""Fills a stream queue with Proton, and prints what each filter set selects.

The arguments are the broker's address and the queue. The input has encoded messages and filter
sets. The output has their bodies, or null if the broker has not confirmed all filters of a set.
"""

import json
import sys

from proton import Data, Message
from proton.reactor import Filter
from proton.utils import BlockingConnection


def selected(connection, address, name, encoded):
    data = Data()
    data.decode(bytes.fromhex(encoded))
    wanted = data.get_object()
    receiver = connection.create_receiver(address, credit=0, name=name, options=Filter(wanted))
    confirmed = receiver.remote_source.filter
    confirmed.rewind()
    is_applied = len(confirmed.get_object() if confirmed.next() else ()) == len(wanted)
    receiver.link.drain(100)
    connection.wait(lambda: not receiver.link.credit)
    bodies = "".join(receiver.fetcher.pop().body for _ in range(receiver.fetcher.has_message))
    receiver.close()
    return bodies if is_applied else None


def main():
    endpoint, queue = sys.argv[1:]
    given = json.load(sys.stdin)
    address = f"/queues/{queue}"
    connection = BlockingConnection(f"amqp://{endpoint}", allowed_mechs="ANONYMOUS", timeout=30)
    sender = connection.create_sender(address)
    for encoded in given["messages"]:
        message = Message()
        message.decode(bytes.fromhex(encoded))
        sender.send(message)
    found = [selected(connection, address, str(n), one) for n, one in enumerate(given["filters"])]
    connection.close()
    json.dump(found, sys.stdout)


if __name__ == "__main__":
    main()
