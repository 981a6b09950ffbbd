"""The checker of bystanders rejects each kind of wrong history."""

import pytest

from jepsen.checkers.bystanders import HEALTH, LISTING, BystanderChecker
from jepsen.checkers.findings import Findings

# Each operation has its duration in seconds, its outcome and its values.
ORDINARY = {
    "bystander-subscribe": (0.1, "ok", []),
    "other-publish": (2.0, "ok", [1]),
    "bystander-publish": (0.1, "ok", [2]),
    "bystander-receive backlog": (2.0, "ok", [1]),
    "bystander-receive": (0.1, "ok", [2]),
    "bystander-acknowledge": (0.1, "ok", []),
    "bystander-declare": (0.1, "ok", []),
    "bystander-delete": (0.1, "ok", []),
    "other-publish slow": (0.1, "ok", [3]),
    "other-receive": (2.0, "ok", [3]),
    HEALTH: (0.1, "ok", []),
    LISTING: (0.1, "ok", []),
}


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({}, "valid"),
        ({"other-publish slow": (9.0, "info", [3])}, "valid"),
        ({"bystander-publish": (0.6, "ok", [2])}, "delayed"),
        ({"bystander-declare": (0.6, "ok", [])}, "delayed"),
        ({"bystander-receive": (0.6, "ok", [2])}, "delayed"),
        ({"bystander-delete": (0.1, "info", [])}, "disturbed"),
        ({"bystander-receive": (0.1, "ok", [])}, "lost"),
        ({"other-receive": (0.1, "ok", [])}, "lost"),
        ({HEALTH: (0.1, "fail", [])}, "unhealthy"),
        ({LISTING: (0.1, "fail", [])}, "listed-down"),
        ({"bystander-publish": (0.1, "ok", [])}, "unknown"),
    ],
)
def test_bystanders_must_notice_nothing(changes, outcome):
    checker = BystanderChecker(wait_s_max=0.5)
    findings = Findings()
    time_ns = 0
    for name, (duration_s, end, values) in (ORDINARY | changes).items():
        function, value = name.split()[0], {"queue": "q", "values": values}
        asked = {"queue": "q"} if function.endswith("receive") else value
        checker.observe(time_ns, 0, "invoke", function, asked, "")
        time_ns += int(duration_s * 1e9)
        checker.observe(time_ns, 0, end, function, value, "")
    checker.finish(findings)
    assert (",".join(findings.counts) or findings.verdict) == outcome
