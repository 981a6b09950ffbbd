"""What the clients of a run saw: the one thing that workloads, nemeses, checkers and reports share.

`history.jsonl` has a line for each event. An operation begins with `invoke` and ends with one of
the other types. It is written down before its request leaves, and after its answer has arrived.

    {"index": 6, "time": 81200345, "process": 3, "type": "invoke", "f": "send", "value": …}
    {"index": 9, "time": 83900112, "process": 3, "type": "ok", "f": "send", "value": …}

    index      counts the lines from 0
    time       ns of a monotonic clock since the run began
    process    a client that does one thing after the other: a number; "nemesis" for faults
    type       invoke; ok: done; fail: certainly not done; info: nobody knows
    f, value   what is done, see below
    error      why it was not done, in words; may be missing
    workload   which workload the process belongs to; present only if the run has several
    site       which cluster the process uses; present only if the run has two

A process that ends in `info` does nothing more, because its operation may still take effect at any
time. Who goes on in its place is a new process, with connections, identity and session of its own.
A time-out is `info`. Values of records are whole numbers. None is sent twice in a run.

Below, each `f` has the value of its `invoke`, and behind the arrow that of its `ok`. An `ok`
without arrow repeats the value. {Braces} mean an object. Partitions are whole numbers, and strings
where they are keys of an object.

**log**, in the form of Jepsen's kafka workload:

    send          [["send", partition, value], …] → [["send", partition, [offset, value]], …]
    assign        [partition, …]: the next polls of the process begin anywhere in these
    poll          [["poll"]] → [["poll", {partition: [[offset, value], …]}]]
    read-replica  {topic, partition, node} → the same and {records: [[offset, value], …]}

An offset is null if a Kafka client reported success without one; the same holds for `enqueue`.
The records of one `send` are stored in this order. Every workload that has topics ends with a
`read-replica` of each replica of each partition, when all is well again. It succeeds only if the
node serves it from its own replica. For a queue it ends at an offset fixed before the drain began.

**producer-restart**: as log. Each process opens a named producer before it sends:

    open          {name} → {name, last_sequences: {partition: sequence or null}}

**compare-and-append**: as log, but instead of `send` there is

    append        {partition, expected_offset, value} → the same and {offset}
                  `fail`: another record was there

**queue, keys, dead-letter, delayed, groups**: each process that consumes is a session of its own.

    enqueue       {value} → {value, partition, offset}
                  keys: and {key}; delayed: and {due}, the `time` before which nobody may have it
    deliver       null → [value, …] that the process holds from now on, in the order of arrival
    settle        [value, …] that are done → those of them whose lease still held
    retry         [value, …] that failed and shall come again → as for settle
    release       [value, …] that shall come again and have not failed → as for settle
    dead-letter   [value, …] that are given up → as for settle
    lapse         [value, …] that the process keeps for longer than their leases last
    close         null: the consumer ends and gives back what it holds
    drain         null → [value, …]: with its `ok` the queue is empty. The values are those that it
                  settled, in order, without recording a `deliver` and a `settle` for them

Records that were given up go to the topic `dead-letters`; `read-replica` shows that one, too. A
consumer that loses its session ends in `info`.

**groups through a Kafka client**: `settle` commits offsets, and one more process runs

    committed     null → {partition: offset, or -1 if the group has committed none}

**compaction**: as queue. An `enqueue` has a {key}. That of a tombstone also has {tombstone_ms}, the
time for which it must be kept, and its value travels in a header.

    locate        null → [[partition, offset, value], …] of the process's last delivery
    scan          {partition} → the same and {records: [[offset, value], …]}, from the beginning

**growth, growth-groups**: as keys and groups. An `enqueue` has a {key} and the number of its
{producer}, which sends in the order of the invocations.

    grow          {from, to}: the topic is to have `to` partitions; `from` were requested before
    follow        null → as for poll, with one element for each run of records from one partition

**sqs**: a value may be sent again to a FIFO queue, which must deduplicate it. The `ok` of a batch
lists the values whose entries succeeded; the others are indeterminate.

    sqs-send      {queue, group: null on a standard queue, values}; a publish to an SNS topic has
                  {subscribers: [queue, …]} in place of `queue`
    sqs-receive   {queue, visibility_s} → the same and {messages: [[value, copy], …]}, where `copy`
                  is the sequence number, or the message id on a standard queue
    sqs-delete    {queue, values}
    sqs-release   {queue, values} that become visible at once
    drain         null → []: with its `ok` all queues are empty

**amqp**: each connection is a process. An `ok` of an ack, requeue or reject means only that the
client sent it. A `fail` means that the node closed the channel or returned a message.

    amqp-open     {}: the channel selects confirms or transactions, or begins to consume
    amqp-publish  {queues that the bindings select, values} → the same and {confirmed: [value, …]},
                  which an `info` has too
    amqp-deliver  {queue} → the same and {messages: [[value, redelivered], …]}
    amqp-ack, amqp-requeue, amqp-reject   {queue, values}; the last sends them to `dead-letters`
    drain         as for sqs

**bank**: a value encodes an account and an amount, as jepsen/checkers/bank.py defines.

    transact      {inputs: [[topic, value], …] that it consumes, outputs: [[topic, partition,
                  value], …], plan: how the client means to end it}; `fail`: it aborted
    audit         null → [value, …] that the process has read from the ledger
    drain         null → []: with its `ok` the consumers receive nothing more
    bank-close    null → {topic: {partition: end offset}} while no transaction is unfinished
    read-replica  as for log, up to those offsets

**mirror, mirror-forced**: as bank, at the sites "primary" and "standby". The standby is promoted,
and at the end the primary again, where the bank is then drained.

    mirror-promote  {site, force} → the same and {complete_until: the reported `time` or null}
    mirror-read     {site} → the same and {records: [[topic, partition, offset, value], …]}

**redis**: each connection is a process and a consumer. Every value has a {stream}, and `entries`
are [[id, value], …]. A `fail` means that the node replied with an error that is not temporary.

    redis-add     {values, atomic: whether in a MULTI} → the same and {ids}
    redis-read    {after: id} → the same and {entries, is_complete: whether it reached the end}
    redis-deliver {} → {entries} that are new to the group
    redis-ack     {ids} → the same and {count} of those that were pending
    redis-abandon {ids} that the consumer makes look idle, so that one claim can win each
    redis-claim   {} → {entries} that were idle
    redis-pending {} → {ids} in a part of the pending list
    redis-scan    {} → {entries} of the whole stream, at the start of the drain
    redis-sweep   {} → {entries} that the drain claimed, whether or not they were idle
    drain         null → []: with its `ok` the groups have no new or pending entries

**reuse**: each connection, and each move, is a process. Every value has the {name} of a Redis key
or an AMQP queue, its {generation}, which rises with each deletion, and {expiry_ms} or 0. A `fail`
means that the node blamed the client.

    reuse-create, reuse-move, reuse-delete  {}
    reuse-add     {value}
    reuse-read    {} → {values, is_complete: whether no confirmed one may be missing}
    reuse-expire  {}: with its `ok` the topic is no longer listed

**stomp**, **openwire**, **amqp10**: each connection is a process. An inbox is a queue or a durable
subscription. `sends` are [[inbox, value], …], and `ending` is "commit", "abort", or null outside a
transaction. An `ok` means that the node has confirmed the operation, unless `has_receipt` is false.

    inbox-send      {sends, ending}
    inbox-subscribe {inbox}
    inbox-deliver   {inbox} → the same and {messages: [[value, redelivered], …]}
    inbox-ack       {inbox, values, sends, ending, has_receipt}
    drain           null → []: with its `ok` no inbox delivers any more

**mqtt**: each connection, batch and delivery is a process. An inbox is a persistent session or a
shared subscription. A batch is repeated on later connections, as the protocol demands.

    mqtt-connect    {client, persistent, will: a value or null} → the same and {present}
    mqtt-ping       {client}, on the connection of the process
    mqtt-subscribe  {inbox, qos}, for all messages and wills
    mqtt-publish    {client, qos, values} → the same and {confirmed}, which an `info` has too
    mqtt-deliver    {inbox} → the same and {values} that the client passes to its application
    drain           {}: with its `ok` no inbox delivers any more

**pinned**: each connection is a process, and stays with one node.

    probe         {node, request}; `fail`: a consumer received nothing, or a message was refused

**registers**:

    read          [register, null] → [register, value]; null: it was never written
    write         [register, value]
    cas           [register, [old, new]]; `fail`: the register had another value

**Faults** are operations of the process "nemesis". Those of different kinds overlap.

    NAME          null → what was done, in JSON: from now on the fault is there
    heal          NAME: with its `ok` the fault is over

**The folder of a run** has, besides `history.jsonl`,

    run.json      {workload, client, nemeses, nodes, seconds, seed, command, commit, settings,
                  began_at_ms: the wall clock at `time` 0}; and {error} if it ended early
    leaders.jsonl {time, node, group, term, leads} whenever a node's own view of a group changes
    node-N.log    what node N printed
    verdict.json, report.html
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypedDict

NEMESIS = "nemesis"


class HistoryEvent(TypedDict, total=False):
    """One event of a history."""

    index: int
    time: int
    process: int | str
    type: str
    f: str
    value: Any
    error: str
    workload: str
    site: str


def read_history(path: Path) -> Iterator[HistoryEvent]:
    """One at a time: a history may be larger than memory."""
    with path.open("rb") as lines:
        yield from map(json.loads, lines)
