"""A record that `read -o jsonl` or the HTTP API has printed can be stored again unchanged."""

import json
from dataclasses import replace

import pytest

from node.api.records import DeliveredRecord
from node.cli.framework import failures
from node.cli.framework.output import json_line, record_dict
from node.cli.messages.key_partitions import KeyPartitions
from node.cli.messages.produce import produce_lines
from node.cli.messages.produce_input import ProduceSettings
from node.protocols.http.record_format import parse_record, record_json
from node.protocols.redis import entry_fields
from node.v1.wire_pb2 import Delivery
from quorumq import methods
from quorumq.v1.admin_pb2 import GetRecordRequest
from quorumq.v1.messaging_pb2 import ProduceRequest
from quorumq.v1.records_pb2 import Record, RecordBatch, RecordList
from tests.conformance.delivery_backends import with_backend
from tests.unit.protocols.conversions import PROTOCOLS, from_amqp, from_amqp10, to_amqp

JSONL = ProduceSettings(None, None, [], None, None, None, None, False, input_format="jsonl")
TASK = from_amqp(b"[]", {"task": "resize", "timelimit": [60, 50]}, priority=200)
ENTRY = Record.FromString(entry_fields.record_of([b"item", b"book", b"count", b"2"]))
RECORDS = [TASK, ENTRY, *(write(b"tea", {"a": "é"}) for write, _ in PROTOCOLS.values())]
for one in RECORDS:
    one.timestamp_ms = 5


async def printed(client, records):
    await client.admin.create_topic("source")
    await client.admin.create_topic("copy")
    batch = RecordBatch(record_count=len(records), records=RecordList(records=records))
    await client.admin._call(methods.PRODUCE, ProduceRequest(topic="source", batch=batch))
    return [json_line(record_dict(one)) async for one in client.reader("source", follow=False)]


async def load(client, file, lines, settings=JSONL):
    file.write_text("\n".join(lines))
    async with client.producer("copy") as producer:
        await produce_lines(producer, str(file), settings, KeyPartitions(client, "copy"))


async def copied(client, offset):
    request = GetRecordRequest(topic="copy", offset=offset)
    return (await client.admin._call(methods.GET_RECORD, request)).record


def test_the_command_line_copies_the_records_of_every_protocol_whole(tmp_path):
    async def scenario(backend):
        async with await backend.connect() as client:
            await load(client, tmp_path / "lines", await printed(client, RECORDS))
            assert [await copied(client, offset) for offset in range(len(RECORDS))] == RECORDS

    with_backend.run(scenario, nodes=1)


@pytest.mark.parametrize("encoding", ["text", "base64"])
def test_http_copies_the_records_of_every_protocol_whole(encoding):
    for record in RECORDS:
        fields = record_json("source", Delivery(), DeliveredRecord(0, record), encoding)
        assert parse_record(json.loads(json.dumps(fields)), "record") == record


def test_a_change_that_the_protocol_data_would_hide_is_refused(tmp_path):
    async def scenario(backend):
        async with await backend.connect() as client:
            file = tmp_path / "lines"
            records = [from_amqp(b"", {"a": "old"}), from_amqp10(b"", {"a": "old"}), ENTRY]
            basic, amqp10, entry = await printed(client, records)
            with_header = replace(JSONL, headers=[("copied", "yes")])
            for line, settings in (
                (basic, with_header),
                (basic, replace(JSONL, key=b"new")),
                (basic.replace('"old"', '"new"'), JSONL),
                (amqp10, with_header),
                (entry.replace('\\"2\\"', "2"), JSONL),
            ):
                with pytest.raises(failures.CommandFailed, match="--drop-protocol-data"):
                    await load(client, file, [line], settings)
            await load(client, file, [basic], replace(with_header, drop_protocol_data=True))
            assert to_amqp(await copied(client, 0)).headers == {"a": "old", "copied": "yes"}

    with_backend.run(scenario, nodes=1)
