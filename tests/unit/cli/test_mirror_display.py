"""Checks what the CLI says about empty plans, promotions and the standby of `quorumq dev`."""

import re

from node.cli.framework.output import Output
from node.cli.mirrors.display import progress_line, show_estimate, show_mirror, show_plan
from node.cli.nodes.dev_standby import DevStandby
from node.local_node import LocalNode
from quorumq.v1 import mirrors_pb2 as pb
from quorumq.v1.policies_pb2 import PolicyImpact


def test_a_plan_without_topics_says_that_nothing_matches(capsys):
    for kind in "user", "topic":
        show_plan(pb.CreateMirrorResponse(plan=[pb.MirrorPlanItem(kind=kind)]), Output("table"))
        assert ("Nothing at the source matches" in capsys.readouterr().out) == (kind == "user")


def test_a_planned_promotion_shows_its_notes(capsys):
    mirror = pb.Mirror(state=pb.MIRROR_STATE_PROMOTED)
    mirror.promotion.notes.add(message="nothing matches")
    show_mirror(mirror, Output("table"))
    assert "At that time:\n  nothing matches" in capsys.readouterr().out


def test_a_shared_group_misses_changes_and_has_no_offset(capsys):
    report = pb.MirrorPromotion(is_forced=True, missing_records=7)
    report.parts.add(subject="shared group 3", lag_records=7)
    show_mirror(pb.Mirror(state=pb.MIRROR_STATE_PROMOTED, promotion=report), Output("table"))
    printed = capsys.readouterr().out
    assert "Changes known to be missing: about 7." in printed
    assert re.search(r"shared group 3\D+7", printed)
    assert "holds many small queues and streams" in printed


def test_the_banner_has_the_protocols_that_the_standby_serves(tmp_path, monkeypatch):
    monkeypatch.setattr(LocalNode, "pid", 1)
    ports = {"listen": 10400, "kafka_listen": 10440, "amqp_listen": 10420}
    settings = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    node = LocalNode(node_id=1, base_dir=tmp_path, settings=settings, environment={})
    banner = "\n".join(DevStandby(tmp_path, None, [node], []).banner_lines())
    assert re.findall(r"standby ([A-Z]\w+) .*:(\d+)", banner) == [
        ("Kafka", "10440"),
        ("AMQP", "10420"),
    ]


def test_a_drain_shows_no_count_of_topics_and_no_offsets(capsys):
    mirror = pb.Mirror(state=pb.MIRROR_STATE_RUNNING, lag_records=7, lag_ms=7_000)
    mirror.config.drain = True
    mirror.parts.add(subject="jobs", lag_records=7, lag_ms=7_000)
    show_mirror(mirror, Output("table"))
    assert not re.search(r"\s0\s", capsys.readouterr().out)


def test_the_parts_of_a_paused_mirror_have_a_lower_bound_or_an_unknown_lag(capsys):
    mirror = pb.Mirror(state=pb.MIRROR_STATE_PAUSED, is_lag_unknown=True)
    mirror.parts.add(subject="orders", next_offset=5)
    mirror.parts.add(subject="jobs", next_offset=5, lag_records=7, lag_ms=7_000)
    show_mirror(mirror, Output("table"))
    printed = capsys.readouterr().out
    assert re.search(r"orders\W+5\W+unknown\W+unknown", printed)
    assert re.search(r"jobs\W+5\W+at least 7\W+7s", printed)


def test_a_promotion_does_not_count_down_from_an_unknown_lag():
    mirror = pb.Mirror(state=pb.MIRROR_STATE_DRAINING, is_lag_unknown=True)
    assert progress_line(mirror) == "draining"
    mirror.lag_records = 7
    assert progress_line(mirror) == "draining: about 7 changes to go"


def test_the_dry_run_of_a_forced_promotion_says_that_it_gives_up_the_rest(capsys):
    show_estimate(PolicyImpact(), Output("table"), is_forced=False)
    assert "gives up" not in capsys.readouterr().out
    show_estimate(PolicyImpact(), Output("table"), is_forced=True)
    assert "gives up whatever has not arrived" in capsys.readouterr().out


def test_a_forced_drain_says_where_the_rest_is(capsys):
    report = pb.MirrorPromotion(is_forced=True, complete_until_ms=1_700_000_000_000)
    mirror = pb.Mirror(state=pb.MIRROR_STATE_PROMOTED, promotion=report)
    mirror.config.drain = True
    show_mirror(mirror, Output("table"))
    printed = capsys.readouterr().out
    assert "remain at the source" in printed
    assert "has everything" not in printed
    assert "about 0" not in printed
