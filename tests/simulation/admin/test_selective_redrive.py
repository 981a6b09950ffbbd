"""Checks summaries of dead letters, and redrives of the groups and records that they name."""

import pytest

from node.api.admin import dead_letter_summary
from node.delivery.dead_letters.selection import decode_arguments, encode_arguments
from quorumq import OperationState
from quorumq.errors import InvalidRequest, NotFound
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin.monitoring_harness import shop


async def groups(s, **arguments):
    summary = await s.admin.summarize_dead_letters("dead", **arguments)
    return [(one.source_subscription, one.reason, one.record_count) for one in summary.groups]


@pytest.mark.longer
@shop(partitions=2)
async def test_groups_are_counted_in_pages_and_redriven_exactly(s):
    await s.queue("q")
    await s.queue("r")
    for partition in (0, 1):
        await s.send(b"a", b"b", b"c", partition=partition)
    await s.give_up(["timeout"] * 3 + ["timeout again"] * 2 + [""], "q")
    await s.give_up(["timeout"] * 4, "r")
    await s.client.send("dead", b"not a dead letter")
    expected = [("r", "timeout", 4), ("q", "timeout", 3), ("q", "timeout again", 2), ("q", "", 1)]
    assert await groups(s) == expected
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dead_letter_summary, "RECORDS_PER_PAGE", 2)
        assert await groups(s) == expected
        first = await s.admin.summarize_dead_letters("dead", max_records=1)
        assert first.next_page_token
        assert first.scanned[0].scanned_records == 2
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dead_letter_summary, "GROUPS_MAX", 1)
        cut = await s.admin.summarize_dead_letters("dead")
        assert cut.groups[0].record_count + cut.ungrouped_records == 10
        assert cut.other_records == 1

    group = {"topic": "jobs", "subscription": "q", "reason": "timeout"}
    dry = await s.redrive(**group, dry_run=True)
    assert (dry.dry_run, dry.steps_done, await groups(s)) == (True, 3, expected)
    assert (await s.redrive(**group)).steps_done == 3
    assert (await s.redrive(reason="", discard=True)).steps_done == 1
    assert await groups(s) == [("r", "timeout", 4), ("q", "timeout again", 2)]
    for operation, count in ("Redrive", 3), ("PurgeDeadLetters", 1):
        events = await s.admin.list_events(topic="dead", operation=operation)
        found = sorted((one.principal, one.messages) for one in events)
        assert found == [("", count), ("anonymous", 0)]


@pytest.mark.longer
@shop(partitions=2)
async def test_only_the_selected_positions_are_redriven_and_only_once(s):
    await s.queue()
    await s.send(*(b"%d" % n for n in range(6)), partition=1)
    await s.give_up(["no"] * 6)
    records = [(1, 4), (1, 1), (1, 4), (1, 2**50), (0, 3)]
    for outcome in (OperationState.SUCCEEDED, 2), (OperationState.FAILED, 0):
        operation = await s.redrive(records=records)
        assert (operation.state, operation.steps_done) == outcome
    assert [one.record.key for one in await s.client.pull("jobs", "q", 10)] == [b"1", b"4"]
    assert (await s.redrive(records=[(1, 0)], reason="other")).steps_done == 0
    assert await groups(s) == [("q", "no", 4)]

    with pytest.raises(ValueError, match="records is empty"):
        await s.redrive(records=[])
    with pytest.raises(NotFound):
        await s.redrive(records=[(2, 0)])
    with pytest.raises(InvalidRequest):
        await s.redrive(records=[(0, n) for n in range(1_001)])


@pytest.mark.parametrize("source_topic", ["", "default/jobs"])
def test_a_selection_is_stored_as_in_earlier_releases(source_topic):
    request = pb.RedriveRequest(source_topic=source_topic, selection={"reason": ""})
    arguments = encode_arguments(request)
    assert pb.RedriveRequest.FromString(arguments).source_topic == f"?{source_topic}"
    assert decode_arguments(arguments) == request
