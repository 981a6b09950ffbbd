"""Prints the failing records that hold back the partitions of a stream subscription."""

from __future__ import annotations

from node.base.blocking_text import blocking_remedy
from node.cli.framework.output import Output, as_dict, shown, shown_name, shown_time
from quorumq.v1.admin_pb2 import DescribeSubscriptionResponse

_COLUMNS = (
    ("partition", "partition"),
    ("offset", "offset"),
    ("failures", "failed_attempts"),
    ("since", "since"),
    ("reason", "reason"),
)


def show_blocking_records(output: Output, described: DescribeSubscriptionResponse) -> None:
    """Prints a table and a remedy, if there are any. The caller's JSON includes them already."""
    partitions = (one for one in described.partitions if one.HasField("blocking_record"))
    records = [one.blocking_record for one in partitions]
    if output.form != "table" or not records:
        return
    rows = [as_dict(one) | {"since": shown_time(one.first_failed_at_ms)} for one in records]
    info = described.subscription
    output.items(rows, _COLUMNS, title=f"Failing records that hold back {shown_name(info.name)}")
    print(shown(f"{blocking_remedy(info.topic, info.name, records[0])}."))
