"""Describes mirrors, their plans and their promotions to the user of the command.

A mirror copies topics from a source cluster in *parts*, such as a partition or a shared group. Its
*plan* lists what it would copy. A *promotion* ends it and makes the copies writable. A mirror with
the setting `drain` moves messages instead of copying topics, so its parts have no offsets.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from cluster import features
from node.base.field_text import enum_name
from node.base.impact_text import described_loss
from node.base.units import shown_duration
from node.cli.framework import failures
from node.cli.framework.impacts import print_losses
from node.cli.framework.output import Output, as_dict, shown, shown_name, shown_time
from quorumq.v1 import mirrors_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact

_COLUMNS = (
    ("mirror", "name"),
    ("source", "source"),
    ("state", "state"),
    ("topics", "topics"),
    ("lag", "lag"),
    ("behind", "behind"),
    ("problems", "problems"),
)
_PART_COLUMNS = (
    ("part", "subject"),
    ("next offset", "next_offset"),
    ("lag", "lag"),
    ("behind", "behind"),
)
_PLAN_COLUMNS = (
    ("kind", "kind"),
    ("name", "name"),
    ("detail", "detail"),
    ("cannot be copied because", "obstacle"),
)
_DATA_KINDS = "topic", "queue", "stream"
_SHARED_GROUP = "shared group "
_COPYING_STATES = pb.MIRROR_STATE_RUNNING, pb.MIRROR_STATE_PAUSED, pb.MIRROR_STATE_DRAINING


def show_list(mirrors: Sequence[pb.Mirror], output: Output) -> None:
    if output.form != "table":
        output.items([as_dict(mirror) for mirror in mirrors], _COLUMNS)
        return
    rows = [_summary(mirror) | {"problems": len(mirror.problems)} for mirror in mirrors]
    output.items(rows, _COLUMNS)


def show_mirror(mirror: pb.Mirror, output: Output) -> None:
    if output.form != "table":
        output.one(as_dict(mirror))
        return
    settings = as_dict(mirror.config)
    for name in ("ca", "certificate"):
        settings[f"has_{name}"] = bool(settings.pop(f"{name}_pem"))
    fields = {
        "peer_cluster_id": mirror.peer_cluster_id,
        "set_aside_topics": mirror.set_aside_topics,
        "created_at_ms": mirror.created_at_ms,
        **settings,
    }
    output.one(_summary(mirror) | {name: value for name, value in fields.items() if value})
    _print_notes("Problems", mirror.problems)
    _print_notes("Notices", mirror.notices)
    if mirror.state == pb.MIRROR_STATE_PROMOTED:
        _print_promotion(mirror)
    else:
        has_offsets = not mirror.config.drain
        _print_parts(mirror.parts, has_offsets=has_offsets, is_lag_unknown=mirror.is_lag_unknown)


def show_plan(response: pb.CreateMirrorResponse, output: Output) -> None:
    if output.form != "table":
        output.one({"dry_run": True, **as_dict(response)})
        return
    output.items([as_dict(item) for item in response.plan], _PLAN_COLUMNS)
    blocked = sum(bool(item.obstacle) for item in response.plan)
    print(f"Would be copied: {len(response.plan) - blocked:,}. Cannot be copied: {blocked:,}.")
    if not (response.is_plan_partial or any(item.kind in _DATA_KINDS for item in response.plan)):
        print("Nothing at the source matches, so the mirror would have no topic or queue to copy.")
    print("This was a dry run. Nothing was changed.")
    if response.is_plan_partial:
        failures.warn(f"the source has more than these {len(response.plan):,} items")


def show_estimate(impact: PolicyImpact | None, output: Output, *, is_forced: bool) -> None:
    if impact is None:
        text = "there is no estimate, because the mirror has ended"
        raise failures.CommandFailed("OPERATION_CONFLICT", text)
    if output.form != "table":
        output.one({"dry_run": True, "impact": as_dict(impact)})
        return
    print_losses(impact)
    loss = described_loss(impact) if impact.may_delete_data else "deletes nothing that has arrived"
    print(f"This promotion {loss}.")
    if is_forced:
        print("It gives up whatever has not arrived. `quorumq mirror status` shows the lag.")
    print("This was a dry run. Nothing was changed.")


def progress_line(mirror: pb.Mirror) -> str:
    text = _state(mirror)
    is_counted = mirror.lag_records or not mirror.is_lag_unknown
    if mirror.state == pb.MIRROR_STATE_DRAINING and is_counted:
        text += f": about {mirror.lag_records:,} changes to go"
    return "; ".join([text, *map(shown_note, mirror.problems[:1])])


def _state(mirror: pb.Mirror) -> str:
    text = enum_name(pb.MirrorState.DESCRIPTOR, mirror.state).lower().replace("_", " ")
    return f"{text} (copying)" if mirror.is_copying and mirror.state in _COPYING_STATES else text


def _summary(mirror: pb.Mirror) -> dict[str, Any]:
    row: dict[str, Any] = {
        "name": mirror.name,
        "source": mirror.config.source,
        "state": _state(mirror),
    }
    if mirror.state in _COPYING_STATES:
        row["topics"] = None if mirror.config.drain else mirror.topics  # A drain has no copies.
        row |= _lag_fields(mirror, is_unknown=mirror.is_lag_unknown)
    return row


def _lag_fields(measured: pb.Mirror | pb.MirrorPart, *, is_unknown: bool) -> dict[str, Any]:
    """While the source is not asked, a figure is a lower bound, and 0 says nothing."""
    behind = shown_duration(measured.lag_ms)
    if not is_unknown:
        return {"lag": measured.lag_records, "behind": behind}
    return {
        "lag": f"at least {measured.lag_records:,}" if measured.lag_records else "unknown",
        "behind": behind if measured.lag_ms else "unknown",
    }


def _print_promotion(mirror: pb.Mirror) -> None:
    promotion = mirror.promotion
    is_drain = mirror.config.drain
    ended = shown_time(promotion.ended_at_ms)
    if not promotion.is_forced:
        print(f"\nPromoted at {ended}, after everything had arrived.")
        _print_notes("At that time", promotion.notes)
        return
    print(f"\nPromoted by force at {ended}.")
    if is_drain:
        print("The messages that had not been moved remain at the source. Count them there.")
    elif promotion.complete_until_ms:
        until = shown_time(promotion.complete_until_ms)
        print(f"It has everything that the source had acknowledged before {until}.")
        if mirror.peer_cluster_id and promotion.machine_version >= features.UNDO_LOGS:
            print("Jobs that were finished since shortly before then are delivered again.")
        else:
            print("A job that a worker passed on since then, outside a transaction, may be lost.")
    else:
        print("The copy was not known to be complete at any time.")
    if promotion.missing_records or not is_drain:  # Not every source reports its queues' lengths.
        missing = f"{promotion.missing_records:,}"
        print(f"Changes known to be missing: about {missing}. There may be more.")
    _print_notes("At that time", promotion.notes)
    _print_parts(promotion.parts, has_offsets=not is_drain)


def shown_note(note: pb.MirrorNote) -> str:
    return shown_name(": ".join(shown(text) for text in (note.subject, note.message) if text))


def _print_notes(title: str, notes: Sequence[pb.MirrorNote]) -> None:
    if notes:
        print(f"\n{title}:", *map(shown_note, notes), sep="\n  ")


def _print_parts(
    parts: Iterable[pb.MirrorPart], *, has_offsets: bool, is_lag_unknown: bool = False
) -> None:
    rows = [
        as_dict(part)
        | {"subject": shown_name(part.subject)}
        | _lag_fields(part, is_unknown=is_lag_unknown)
        for part in parts
    ]
    shared = [row for row in rows if row["subject"].startswith(_SHARED_GROUP)]
    rows_without_offset = shared if has_offsets else rows
    for row in rows_without_offset:
        row["next_offset"] = None
    if rows:
        Output("table").items(rows, _PART_COLUMNS)
    if shared:
        print("A shared group holds many small queues and streams. Its lag counts changes, such as")
        print("a batch of records or of acknowledgements. The lag of other parts counts records.")
