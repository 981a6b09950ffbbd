"""The Python client of the quorumq message broker.

This package is for asyncio. `quorumq.blocking` offers the same calls without an event loop. To run
the examples, start a local cluster with `quorumq dev`.

```python
import asyncio

import quorumq

async def main():
    async with quorumq.connect("localhost:9400") as client:
        await client.admin.create_topic("greetings")
        await client.send("greetings", b"hello")
        async for record in client.reader("greetings", follow=False):
            print(record.offset, record.value)

asyncio.run(main())
```

```text
0 b'hello'
```

A topic stores records in one or more partitions, each of which is a log that numbers its records by
offset. A subscription tracks which records of a topic have been processed. A queue subscription
distributes individual records among its consumers; a stream subscription distributes partitions.

Continue with `help(quorumq.Producer)` and so on. Their examples assume a connected `client`.

    connect, Client             Connect to a cluster, and create the objects below.
    Producer                    Send records to a topic.
    Consumer, ConsumedRecord    Process a subscription, with acknowledgements and retries.
    Runner                      Serve several subscriptions with typed handlers until SIGTERM.
    Reader                      Read a topic from any position, without a subscription.
    Transaction                 Send and acknowledge records atomically.
    Admin                       Manage topics, subscriptions and nodes.
    Routing                     Manage exchanges and queues, and publish to them.
    Status                      Answer a readiness probe.
    Codec                       Send values in another format than JSON.
    errors                      Handle failures.

Keys and values are bytes. A value can also be sent as a str or as JSON; see `Producer.put`. A
`Duration` is a number of milliseconds or a `datetime.timedelta`. Timestamps are milliseconds since
the Unix epoch.
"""

# Inside, client.py opens everything on one connection.py, which reaches nodes by a channel.py.
# In reading order:
#   producing   producer.py, accumulator.py, batching.py, delivery.py, produce_link.py, wire.py,
#               senders.py
#   reading     reader.py, fetching.py, read_batch.py
#   consuming   consumer.py, consume_link.py, inbox.py, consumed.py, settling.py, light_stream.py
#   running     runner.py, typed_handler.py, values.py, body_types.py, pydantic_values.py
#   transacting transaction.py, transaction_{steps,inputs,owners}.py, enlisting.py, rewinding.py
#   security    security_options.py, channel_security.py, tls_files.py, tls_diagnosis.py
#   observing   status.py, outage.py, otel.py
#   blocking    blocking.py, loop_thread.py
#   exit, fork  client_guard.py, forking.py, h2_channel.py, h2_connection.py

from quorumq import grpc_setup  # noqa: F401  # must precede every import of grpc

# isort: split
from quorumq import blocking as blocking
from quorumq.admin import Admin as Admin
from quorumq.arguments import Duration as Duration
from quorumq.batching import RecordFuture as RecordFuture
from quorumq.client import Client as Client
from quorumq.client import connect as connect
from quorumq.consumed import ConsumedRecord as ConsumedRecord
from quorumq.consumer import Consumer as Consumer
from quorumq.enums import DedupOverflow as DedupOverflow
from quorumq.enums import HeaderType as HeaderType
from quorumq.enums import MirrorState as MirrorState
from quorumq.enums import NodeState as NodeState
from quorumq.enums import OperationKind as OperationKind
from quorumq.enums import OperationState as OperationState
from quorumq.enums import OriginKind as OriginKind
from quorumq.enums import RecordPresence as RecordPresence
from quorumq.enums import RecordState as RecordState
from quorumq.enums import RemovalCause as RemovalCause
from quorumq.enums import ReplicaRole as ReplicaRole
from quorumq.enums import SettlementOutcome as SettlementOutcome
from quorumq.enums import SubscriptionKind as SubscriptionKind
from quorumq.enums import TraceState as TraceState
from quorumq.enums import TransactionState as TransactionState
from quorumq.enums import WaitReason as WaitReason
from quorumq.errors import QuorumqError as QuorumqError
from quorumq.mirrors import Mirrors as Mirrors
from quorumq.mqtt import Mqtt as Mqtt
from quorumq.offsets import Start as Start
from quorumq.offsets import Time as Time
from quorumq.opening import OpenedPartition as OpenedPartition
from quorumq.policies import Policies as Policies
from quorumq.producer import Producer as Producer
from quorumq.pulling import PulledRecord as PulledRecord
from quorumq.read_batch import ReadBatch as ReadBatch
from quorumq.reader import Reader as Reader
from quorumq.records import Header as Header
from quorumq.records import Headers as Headers
from quorumq.records import Record as Record
from quorumq.records import RecordMetadata as RecordMetadata
from quorumq.records import RecordOptions as RecordOptions
from quorumq.routing import Routing as Routing
from quorumq.runner import Runner as Runner
from quorumq.schedules import Schedules as Schedules
from quorumq.security import Security as Security
from quorumq.servers import DEFAULT_SERVERS as DEFAULT_SERVERS
from quorumq.status import ConsumerStatus as ConsumerStatus
from quorumq.status import Status as Status
from quorumq.stubs import StubChannel as StubChannel
from quorumq.transaction import Transaction as Transaction
from quorumq.values import Codec as Codec
from quorumq.values import JsonCodec as JsonCodec

__version__ = "0.10.0.dev0"
