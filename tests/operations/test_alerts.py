"""Runs `promtool test rules` on every alert, with series that trigger it and series that do not."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from dataclasses import dataclass, field, replace

import pytest

from tests.operations.programs import CACHE
from tests.operations.prometheus import ALERTS, RULES
from tests.tidy.source import ROOT
from tests.tiers import tiered

DAY_S = 86_400

JOB = {"job": "quorumq"}
NODE = {**JOB, "instance": "a"}
THIRD_NODE = {**JOB, "instance": "c", "node_id": "3"}
WORKER = {**NODE, "worker": "1"}
TOPIC = {**JOB, "topic": "orders"}
MIRROR = {**JOB, "mirror": "dr"}
SUBSCRIPTION = {**TOPIC, "subscription": "billing"}


@dataclass(frozen=True)
class AlertCase:
    """`series` holds a metric, its labels, and its values in the firing and in the quiet scenario.

    Values are per minute, in promtool's notation. The alert must first fire in `minute`, with these
    `labels` and with `value` in its summary. It must be over after `lasts_minutes`, if given.
    """

    minute: int
    series: list[tuple[str, dict[str, str], str, str]]
    labels: dict[str, str] = field(default_factory=lambda: NODE)
    value: str = ""
    lasts_minutes: int | None = None


def gauge(metric, minute, firing, quiet, value="", labels=NODE):
    series = [(metric, {**labels, **NODE}, f"{firing}+0x200", f"{quiet}+0x200")]
    return AlertCase(minute, series, labels, value)


def problem(kind, minute, size, value, labels, quiet_kind="other", quiet_size=1):
    """The controller's leader changes after a minute. The quiet scenario has another problem."""
    first = {**labels, **NODE, "kind": kind}
    series = [
        ("quorumq_problem", first, f"{size} stale", "_"),
        ("quorumq_problem", {**first, "instance": "b"}, f"_ {size}x200", "_"),
        (
            "quorumq_problem",
            {**first, "instance": "c", "kind": quiet_kind},
            "_",
            f"{quiet_size}x200",
        ),
        ("quorumq_node_info", THIRD_NODE, "1x200", "1x200"),
    ]
    return AlertCase(minute, series, labels, value)


def hourly_total(metric):
    """Two nodes count 3 and 4 records. A restart, which resets the counter, is no increase."""
    other = {**JOB, "instance": "b"}
    series = [
        (metric, NODE, "0x70 3x100", "5x70 0x100"),
        (metric, other, "0x70 4x100", "2x170"),
    ]
    return AlertCase(71, series, JOB, "7")


def retention_losses(minute, firing, quiet):
    series = [("quorumq_retention_dropped_records_total", NODE, firing, quiet)]
    return AlertCase(minute, series, JOB, lasts_minutes=5)


def expiry(days_left, quiet_days_left, value="", certificate="node"):
    labels = {**NODE, "certificate": certificate}
    firing, quiet = days_left * DAY_S, quiet_days_left * DAY_S
    return gauge("quorumq_tls_expiry_timestamp_seconds", 0, firing, quiet, value, labels)


SECOND_NODE = {"instance": "b"}
OTHER_CLUSTER = {"instance": "c", "job": "quorumq-staging"}
CASES = {
    "QuorumqNodeDown": AlertCase(
        1,
        [
            ("up", NODE, "0x200", "1 0 1x200"),
            ("up", {"job": "other", "instance": "c"}, "0x200", "0x200"),
        ],
    ),
    "QuorumqNodeUnreachable": AlertCase(
        5,
        [
            ("quorumq_peer_alive", {**NODE, "peer_id": "3"}, "0x200", "0x200"),
            ("quorumq_peer_alive", {**JOB, **SECOND_NODE, "peer_id": "3"}, "0x200", "1x200"),
        ],
        {**JOB, "peer_id": "3"},
    ),
    "QuorumqForeignNode": gauge("quorumq_peer_foreign", 1, 1, 0, labels={**JOB, "peer_id": "3"}),
    "QuorumqFragileTopics": gauge("quorumq_fragile_topics", 60, 2, 0, "2", JOB),
    "QuorumqScheduleOverdue": gauge("quorumq_schedule_overdue_seconds", 5, 90, 30, "1m 30s", JOB),
    "QuorumqScheduleBlocked": gauge("quorumq_schedules_blocked", 5, 2, 0, "2", JOB),
    "QuorumqMirrorStopped": gauge("quorumq_mirror_stopped", 5, 1, 0, labels=MIRROR),
    "QuorumqMirrorBehind": problem("mirror_behind", 5, 90, "1m 30s", MIRROR),
    "QuorumqNoTargets": AlertCase(6, [("up", NODE, "1 stale", "0x200")], {}),
    "QuorumqNotReady": AlertCase(
        1,
        [
            ("quorumq_ready", NODE, "0x200", "1x200"),
            ("quorumq_ready", {**JOB, **SECOND_NODE}, "0x200", "0x200"),
            ("quorumq_worker_ready", {**WORKER, **SECOND_NODE}, "1x200", "1x200"),
        ],
    ),
    # A node whose workers are all unready has one problem, which is not that of a worker.
    "QuorumqWorkerDown": AlertCase(
        1,
        [
            ("quorumq_ready", NODE, "0x200", "0x200"),
            ("quorumq_worker_ready", {**NODE, "worker": "0"}, "1x200", "0x200"),
            ("quorumq_worker_ready", WORKER, "0x200", "0x200"),
        ],
        WORKER,
    ),
    "QuorumqWorkerRestarted": AlertCase(
        71, [("quorumq_worker_restarts_total", WORKER, "0x70 1x100", "2x70 0x100")], WORKER
    ),
    # Neither one isolated node nor a healthy topic of the same name elsewhere may decide.
    "QuorumqNoLeader": AlertCase(
        1,
        [
            ("quorumq_topic_leaderless_partitions", {**TOPIC, **NODE}, "8x200", "8x200"),
            ("quorumq_topic_leaderless_partitions", {**TOPIC, **SECOND_NODE}, "2x200", "0x200"),
            ("quorumq_topic_leaderless_partitions", {**TOPIC, **OTHER_CLUSTER}, "0x200", "0x200"),
        ],
        TOPIC,
        "2",
    ),
    "QuorumqUnderReplicated": gauge(
        "quorumq_topic_under_replicated_partitions", 5, 2, 0, "2", TOPIC
    ),
    "QuorumqRequestsHeld": AlertCase(1, [("quorumq_waiting_requests", NODE, "3x200", "3 0x200")]),
    "QuorumqReplicaFailed": gauge("quorumq_failed_replicas", 0, 1, 0),
    "QuorumqDataSetAside": gauge("quorumq_set_aside_bytes", 0, 1, 0),
    "QuorumqDiskFull": gauge("quorumq_disk_full", 0, 1, 0),
    "QuorumqMemoryAlarm": gauge("quorumq_memory_alarm", 1, 1, 0),
    "QuorumqRemoteStoreFailing": gauge("quorumq_remote_store_failing", 5, 1, 0),
    "QuorumqRemoteStoreUnowned": gauge("quorumq_remote_store_unowned", 5, 1, 0),
    "QuorumqRemoteObjectDamaged": gauge("quorumq_remote_damaged_objects", 1, 1, 0),
    "QuorumqDiskFilling": problem("disk_filling", 60, 9000, "", THIRD_NODE),
    "QuorumqDiskHangs": gauge("quorumq_flush_running_seconds", 1, 90, 4, "1m 30s"),
    "QuorumqDiskLagsBehind": AlertCase(
        2,
        [
            ("quorumq_disk_slow", NODE, "1x200", "0x200"),
            ("quorumq_disk_hangs", NODE, "0x200", "0x200"),
        ],
    ),
    "QuorumqSlowDisk": AlertCase(
        6,
        [
            ("quorumq_flush_seconds_sum", NODE, "0+10x200", "0+4x20 80x180"),
            ("quorumq_flush_seconds_count", NODE, "0+100x200", "0+100x20 2000x180"),
        ],
        value="100ms",
    ),
    "QuorumqNodeStalls": AlertCase(
        11,
        [
            ("quorumq_loop_gap_seconds_count", NODE, "0+5000x200", "0+5000x200"),
            ("quorumq_loop_gap_seconds_bucket", {**NODE, "le": "0.2"}, "0+4970x200", "0+4999x200"),
            ("quorumq_loop_gap_seconds_bucket", {**NODE, "le": "0.1"}, "0+4000x200", "0+4000x200"),
        ],
    ),
    # Creating a topic with many partitions causes one burst of elections.
    "QuorumqLeadersChange": AlertCase(
        16, [("quorumq_elections_won_total", NODE, "0+60x200", "0 1000x200")]
    ),
    "QuorumqBehind": gauge("quorumq_apply_lag_max_entries", 5, 10_001, 10_000),
    "QuorumqClockOff": problem("clock_off", 5, 2, "2s", THIRD_NODE),
    "QuorumqClockJumped": AlertCase(
        0, [("quorumq_clock_jump_seconds", NODE, "30+0x200", "0+0x200")], JOB, "30s"
    ),
    "QuorumqLongDowntime": gauge("quorumq_clock_downtime_seconds", 0, 900, 0, "15m 0s", JOB),
    "QuorumqThrottling": AlertCase(
        11, [("quorumq_throttled_requests_total", NODE, "0+1x200", "0 50x200")]
    ),
    "QuorumqNobodyConsumes": problem("no_consumers", 10, 1500, "1.5k", SUBSCRIPTION),
    "QuorumqConsumersBehind": problem("consumers_behind", 5, 1860, "31m 0s", SUBSCRIPTION),
    "QuorumqStreamBlocked": problem(
        "stream_blocked", 5, 64, "64", {**SUBSCRIPTION, "record": "0:17"}
    ),
    "QuorumqTransactionStalls": problem("transaction_stalls", 1, 180, "3m 0s", TOPIC),
    "QuorumqConsumersFail": AlertCase(
        16,
        [
            ("quorumq_failed_records_total", NODE, "0+20x200", "0+5x200"),
            ("quorumq_delivered_records_total", NODE, "0+100x200", "0+100x200"),
            ("quorumq_delivered_records_total", OTHER_CLUSTER, "0+9000x200", "0x200"),
        ],
        JOB,
    ),
    "QuorumqDeadLetters": replace(hourly_total("quorumq_dead_letters_total"), minute=73),
    "QuorumqDeadLettersLost": hourly_total("quorumq_lost_dead_letters_total"),
    "QuorumqRetentionDropsRecords": retention_losses(3, "0x2 3x30", "5x2 0x30"),
    "QuorumqRecordsLostToRetention": hourly_total("quorumq_retention_dropped_records_total"),
    "QuorumqRecordsExpire": hourly_total("quorumq_ttl_dropped_records_total"),
    "QuorumqAttemptLimitReached": hourly_total("quorumq_attempt_limit_dropped_records_total"),
    "QuorumqPublishersStopped": problem("publishers_stopped", 1, 1, "", SUBSCRIPTION),
    "QuorumqDeadLettersWait": problem(
        "dead_letters_wait", 15, 4, "4", SUBSCRIPTION, "no_dead_letter_target", 0
    ),
    "QuorumqConnectionsRefused": AlertCase(
        11,
        [
            (
                "quorumq_refused_connections_total",
                {**NODE, "listener": "amqp", "reason": "port_full"},
                "0x10 20x100",
                "20x10 0x100",
            )
        ],
        {**NODE, "listener": "amqp"},
        lasts_minutes=5,
    ),
    "QuorumqDamagedFrames": AlertCase(
        1, [("quorumq_damaged_frames_total", NODE, "0 1x200", "1x200")]
    ),
    "QuorumqDamagedRecords": AlertCase(
        1,
        [
            ("quorumq_errors_total", {**NODE, "reason": "CORRUPT"}, "0 1x200", "0x200"),
            ("quorumq_errors_total", {**NODE, "reason": "THROTTLED"}, "0+9x200", "0+9x200"),
        ],
        {**NODE, "reason": "CORRUPT"},
    ),
    "QuorumqCertificateExpiresSoon": expiry(29, 31, "29d 0h 0m 0s"),
    "QuorumqCertificateAboutToExpire": expiry(1, 3),
    "QuorumqEncryptionProblem": gauge("quorumq_encryption_problems", 15, 1, 0),
    "QuorumqTlsReloadFailed": gauge("quorumq_tls_reload_failed", 5, 1, 0),
}


def beside_a_delay_queue(metric, total):
    """The `total` rises in both scenarios, because it includes what a delay queue passes on."""
    series = [(metric, NODE, "0x70 7x100", "0x170"), (total, NODE, "0+50x170", "0+50x170")]
    return AlertCase(71, series, JOB, "7")


# A healthy delay queue is the quiet scenario of each case.
DELAY_CASES = [
    (
        "QuorumqDeadLetters",
        replace(
            beside_a_delay_queue("quorumq_plain_dead_letters_total", "quorumq_dead_letters_total"),
            minute=73,
        ),
    ),
    (
        "QuorumqDeadLetters",
        AlertCase(
            73,
            [
                ("quorumq_routed_dead_letters_total", NODE, "0x70 7x100", "0x170"),
                ("quorumq_plain_dead_letters_total", NODE, "0x170", "0x170"),
            ],
            JOB,
            "7",
        ),
    ),
    (
        "QuorumqRecordsExpire",
        beside_a_delay_queue(
            "quorumq_ttl_discarded_records_total", "quorumq_ttl_dropped_records_total"
        ),
    ),
]


def beside(name, *quiet_series):
    """Adds series that must raise no alert in either scenario."""
    series = [(metric, labels, values, values) for metric, labels, values in quiet_series]
    return name, replace(CASES[name], series=CASES[name].series + series)


def new_dead_letters(labels):
    """The old dead letters of another topic are not named."""
    old = JOB | {"topic": "old", "kind": "dead_letters"}
    series = [
        ("quorumq_plain_dead_letters_total", NODE, "0x70 7x100", "0x170"),
        ("quorumq_problem", NODE | labels, "_x71 7x100", "_"),
        ("quorumq_problem", NODE | old, "5x170", "5x170"),
    ]
    return "QuorumqDeadLetters", AlertCase(73, series, TOPIC, "7")


def unless_stopped(*, downtime_s, ahead_s):
    """In the quiet scenario the clocks are right, and one node is late to accept the downtime."""
    series = [
        ("quorumq_clock_jump_seconds", NODE, "900x30", "900x10 0x20"),
        ("quorumq_clock_timestamp_seconds", NODE, f"{ahead_s}+60x30", "1+60x30"),
        ("quorumq_clock_downtime_seconds", JOB | SECOND_NODE, f"{downtime_s}x30", "900x9 0x20"),
    ]
    return "QuorumqClockJumped", AlertCase(0, series, JOB, "15m 0s")


DOWNTIME_CASES = [
    unless_stopped(downtime_s=900, ahead_s=900),
    unless_stopped(downtime_s=0, ahead_s=0),  # The clock of Prometheus has jumped too.
    # A gap in the scrapes neither hides a loss nor repeats an old one.
    ("QuorumqRetentionDropsRecords", retention_losses(21, "5 _x20 3x30", "5 _x20 5x30")),
]
FALSE_ALARM_CASES = [
    new_dead_letters(SUBSCRIPTION | {"kind": "dead_letters_wait"}),
    new_dead_letters(TOPIC | {"kind": "dead_letters"}),
    # A public certificate of 45 days is renewed when 15 are left.
    ("QuorumqCertificateExpiresSoon", expiry(9, 14, "9d 0h 0m 0s", "public")),
    # Only a node that is partly cut off names this topic.
    beside(
        "QuorumqNoLeader",
        (
            "quorumq_topic_leaderless_partitions",
            {**OTHER_CLUSTER, "instance": "d", "topic": "late"},
            "1x200",
        ),
    ),
]


@pytest.fixture(scope="module")
def promtool(tmp_path_factory):
    """conda-forge's Prometheus lacks promtool. Installing Debian's would also start a server."""
    unpacked = CACHE / "promtool"
    if found := shutil.which("promtool") or shutil.which(unpacked):
        return found
    folder = tmp_path_factory.mktemp("promtool")
    download = ["apt-get", "download", "prometheus"]
    if subprocess.run(download, cwd=folder).returncode:
        subprocess.run(["apt-get", "update", "-qq"], check=True)
        subprocess.run(download, cwd=folder, check=True)
    subprocess.run(["dpkg-deb", "--extract", *folder.glob("*.deb"), folder], check=True)
    CACHE.mkdir(parents=True, exist_ok=True)
    return shutil.move(folder / "usr/bin/promtool", unpacked)


def run(*command):
    # promtool creates a database for each scenario, which is much faster in memory.
    result = subprocess.run(command, env={"TMPDIR": "/dev/shm"}, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def scenario(name, case, *, fires):
    """Returns a test group in promtool's format."""
    series = []
    for metric, labels, firing, quiet in case.series:
        selector = ",".join(f'{label}="{value}"' for label, value in labels.items())
        series.append({"series": f"{metric}{{{selector}}}", "values": firing if fires else quiet})
    silent_minutes = range(case.minute if fires else case.minute + 20)
    checks = [{"alertname": name, "eval_time": f"{minute}m"} for minute in silent_minutes]
    if fires:
        branch = r"\1" if "topic" in case.labels else r"\2"
        conditional = r"{{ if \$labels.topic }}(.*){{ else }}(.*){{ end }}"
        summary = re.sub(conditional, branch, RULES[name]["annotations"]["summary"])
        summary = re.sub(r"{{ \$value[^}]*}}", case.value, summary)
        summary = re.sub(r"{{ \$labels\.(\w+) }}", lambda found: case.labels[found[1]], summary)
        labels = {**case.labels, **RULES[name]["labels"]}
        alert = {"exp_labels": labels, "exp_annotations": {"summary": summary}}
        if name in ("QuorumqDiskFull", "QuorumqDiskFilling"):
            for topic, size in ("mail", 2 << 20), ("jobs", 3 << 30), ("idle", 0):
                metric = f'quorumq_topic_backlog_bytes{{job="{JOB["job"]}",topic="{topic}"}}'
                series.append({"series": metric, "values": f"{size}x200"})
            alert["exp_annotations"]["description"] = (
                "jobs holds 3GiB. mail holds 2MiB. See docs/operate/operations.md#a-full-disk."
            )
        checks.append({"alertname": name, "eval_time": f"{case.minute}m", "exp_alerts": [alert]})
    if case.lasts_minutes:
        checks.append({"alertname": name, "eval_time": f"{case.minute + case.lasts_minutes}m"})
    return {"interval": "1m", "input_series": series, "alert_rule_test": checks}


async def test_the_rules_and_the_scrape_configuration_are_valid(promtool):
    run(promtool, "check", "rules", ALERTS)
    run(promtool, "check", "config", "--syntax-only", ROOT / "deploy/prometheus.yml")


async def test_every_alert_has_a_case():
    assert CASES.keys() == RULES.keys()


@pytest.mark.parametrize(
    ("name", "case"),
    [*CASES.items(), *DELAY_CASES, *FALSE_ALARM_CASES, *tiered(DOWNTIME_CASES, quick=0)],
)
async def test_an_alert_fires_on_time_and_only_when_it_should(promtool, tmp_path, name, case):
    groups = [scenario(name, case, fires=fires) for fires in (True, False)]
    # promtool would evaluate every rule of the file in every scenario.
    rules = {"groups": [{"name": "quorumq", "rules": [RULES[name]]}]}
    (tmp_path / "rules.yml").write_text(json.dumps(rules))
    tests = {"rule_files": ["rules.yml"], "evaluation_interval": "1m", "tests": groups}
    (tmp_path / "tests.yml").write_text(json.dumps(tests))
    run(promtool, "test", "rules", tmp_path / "tests.yml")
