"""Programs, scripts and dashboards that follow the user docs of the latest release keep working."""

from __future__ import annotations

import ast
import asyncio
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import CURRENT, LATEST, Release, Releases
from tests.integration.metrics import get

COMMANDS = (
    "topic create orders --partitions 2",
    "subscription create orders billing --kind queue",
    "produce orders --key-separator :",
    "topic list",
    "topic describe orders",
    "read orders --from earliest",
    "lag orders",
    "consume orders billing --count 2",
    "subscription describe orders billing",
    "cluster status",
)


async def test_no_documented_name_flag_or_setting_was_removed(release: Releases) -> None:
    now = set(await CURRENT.program("public_names"))
    examples = {"quorumq.Client.producer takes name", "quorumq read --from", "setting peers"}
    latest = release(LATEST)
    words = words_of_user_docs(latest)
    before = {fact for fact in await latest.program("public_names") if is_shown(fact, words)}
    assert examples <= before
    assert sorted(before - now) == []


def words_of_user_docs(code: Release) -> set[str]:
    pages = [code.folder / "README.md", code.folder / "clients/python/README.md"]
    pages += (page for page in code.folder.glob("docs/**/*.md") if "internals" not in page.parts)
    pages += code.folder.glob("clients/python/examples/*.py")
    return {word for page in pages for word in re.findall(r"\w+", page.read_text())}


def is_shown(fact: str, words: set[str]) -> bool:
    """A fact about the library counts if the docs have its name, and that of its parameter."""
    about_library = re.match(r"quorumq\S*\.(\w+)(?: (?:takes|does not require) (\w+))?", fact)
    return about_library is None or set(filter(None, about_library.groups())) <= words


@pytest.mark.parametrize("library", ["current", "released"])
async def test_the_examples_of_the_release_run_on_the_current_nodes(
    release: Releases, library: str
) -> None:
    old = release(LATEST)
    source = (old.folder / "tests/integration/test_examples.py").read_text()
    (table,) = re.findall(r"^PRINTED = (\{.*?^\})", source, re.DOTALL | re.MULTILINE)
    table = re.sub(r'.*"exactly_once".*', "", table)  # The next test runs this slow one.
    async with LocalCluster(1) as cluster, connect(cluster.servers) as client:
        for name, printed in ast.literal_eval(table).items():
            program = old.folder / f"clients/python/examples/{name}.py"
            ran = await (CURRENT if library == "current" else old).run(program, cluster.servers)
            assert (ran.stdout, ran.stderr, ran.returncode) == (printed, "", 0), name
            for topic in await client.admin.list_topics():
                await client.admin.delete_topic(topic.name)


@pytest.mark.exhaustive
async def test_the_manual_of_the_release_runs_on_the_current_code(
    release: Releases, tmp_path: Path
) -> None:
    """Runs the release's own tests of its manual and its examples."""
    tree = shutil.copytree(release(LATEST).folder, tmp_path / "tree")
    for package in ("node", "cluster", "clients/python/quorumq"):
        shutil.rmtree(tree / package)
        (tree / package).symlink_to(CURRENT.folder / package)
    files = ("tests/integration/test_manual.py", "tests/integration/test_examples.py")
    command = [sys.executable, "-m", "pytest", "-q", "--timeout=280", *files]
    ran = subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


async def test_no_json_field_or_metric_was_removed(release: Releases) -> None:
    before, now = await asyncio.gather(observe(release(LATEST)), observe(CURRENT))
    assert len([name for name in before if name.startswith("metric ")]) > 50
    assert sorted(before - now) == []


async def observe(code: Release) -> set[str]:
    """Returns the JSON fields that commands print, and the metrics that a node exposes then."""
    found: set[str] = set()
    async with LocalCluster(1, environment=code.environment) as cluster:
        for command in COMMANDS:
            arguments = ("-m", "node", "--server", cluster.servers, "-o", "json", *command.split())
            printed = await code.output(*arguments, stdin="a:1\nb:2\nc:3\n")
            found.update(fields(f"{command}: ", json.loads(printed)))
        for route in ("/healthz", "/readyz", "/metrics"):
            status, body = await get(cluster.nodes[1], route)
            found.add(f"{route} returns {status}")
    for family in text_string_to_metric_families(body):
        found.add(f"metric {family.name} is a {family.type}")
        if family.type == "gauge":  # a labelled counter has samples only after its first event
            found.update(f"metric {s.name} has {name}" for s in family.samples for name in s.labels)
    return found


def fields(path: str, value: object) -> Iterator[str]:
    if isinstance(value, dict):
        for name, item in value.items():
            yield from fields(f"{path}.{name}", item)
    elif isinstance(value, list):
        for item in value:
            yield from fields(f"{path}[]", item)
    elif value is not None:
        yield f"{path} is {type(value).__name__}"
