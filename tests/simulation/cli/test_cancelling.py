"""Tests what `record cancel --filter` reports."""

import pytest

from node.base.rpc.errors import RequestRefused
from node.cli.framework import session
from node.cli.messages import queue_search, record
from node.delivery.subscriptions.records import AdminRecords
from quorumq.errors import QuorumqError
from tests.conformance.delivery_backends import with_client

ARGUMENTS = ["cancel", "jobs", "--filter", "body.id == 7", "--yes"]


def run(work, **_):
    async def scenario(_cluster, client):
        await client.routing.declare_queue("jobs")
        for _ in range(3):
            await client.send("jobs", b'{"id": 7}')
        return await work(client)

    return with_client.run(scenario, nodes=1)


def test_the_table_ends_with_the_total(monkeypatch, capsys):
    monkeypatch.setattr(session, "run", run)
    record.command.main(ARGUMENTS, standalone_mode=False)
    assert capsys.readouterr().out.endswith("3 of 3 matching records cancelled\n")


def test_a_failure_says_how_many_have_left_the_queue(monkeypatch, capsys):
    cancel_records = AdminRecords.cancel_records

    async def refuse_the_last(records, request, call):
        if request.records[0].offset == 2:
            raise RequestRefused("PERMISSION_DENIED", "the right was revoked")
        return await cancel_records(records, request, call)

    monkeypatch.setattr(session, "run", run)
    monkeypatch.setattr(queue_search, "_CANCELS_MAX", 2)
    monkeypatch.setattr(AdminRecords, "cancel_records", refuse_the_last)
    with pytest.raises(QuorumqError, match="revoked"):
        record.command.main(ARGUMENTS, standalone_mode=False)
    assert "at least 2 of the 3 matches have left the queue" in capsys.readouterr().err
