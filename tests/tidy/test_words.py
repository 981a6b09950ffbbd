"""Terms that were replaced by standard ones do not come back."""

from __future__ import annotations

import re
import subprocess

from tests.tidy.source import ROOT

# What was said before, and what is said instead.
RETIRED = {
    "Places": "PartitionRouter",
    "lane|lanes|Lane|Lanes": "send queue",
    "Front|FrontOptions": "Services, ServiceOptions",
    "Serving": "GrpcAdapter",
    "Mender|mend|mends|mended|mending": "EntryRepairer, repair",
    "Duties|duties": "LeaderMaintenance",
    "CommitAnnouncer|announcer": "CommitNotifier",
    "wish|wishes|wished|GroupWish": "desired",
    "reality|Reality": "observed",
    "Sight|sight": "ClusterView",
    "Led": "LedGroup",
    "reluctant": "avoids leadership",
    "buried": "deleted",
    "stranger|strangers": "unknown peer, pending handshake",
    "inflate|inflates|inflated|deflate|deflated": "decompress, compress",
    "bed|Bed|rig|Rig|rigs": "harness, backend, stress",
    "story|Story|stories": "scenario",
    "LocalPartition": "LocalReplica",
    "PartitionReplica": "PartitionStore",
}
HISTORY = ("CHANGELOG.md", "LICENSE", "tests/tidy/test_words.py")


def retired(text: str) -> list[str]:
    """Each retired word in it, with what is said now. Parts of names in snake_case count."""
    return [
        f"{match[0]}: say {instead}"
        for words, instead in RETIRED.items()
        for match in re.finditer(rf"(?<![A-Za-z])(?:{words})(?![A-Za-z])", text)
    ]


def test_retired_words_stay_retired() -> None:
    listed = subprocess.run(
        ["git", "ls-files", "*.py", "*.md", "*.proto", "*.toml", "*.yml", "*.txt", "Makefile"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    found = {
        path: words
        for path in listed.stdout.split()
        if path not in HISTORY and (words := retired((ROOT / path).read_text()))
    }
    assert found == {}


def test_the_rule_can_fail() -> None:
    assert retired("the wish of a group") == ["wish: say desired"]
    assert retired("client_bed") == ["bed: say harness, backend, stress"]
    assert retired("embedded, history, right") == []
