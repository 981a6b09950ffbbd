"""Follows a new user from one pip command to a cluster that survives the loss of a leader."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
from pathlib import Path

import pytest

from node.cli.nodes.dev_directory import DevLayout
from node.local_node import free_ports, is_free
from tests.install.checks import running, wait_until
from tests.install.environments import Environment, download, find_python, run
from tests.install.projects import SERVER
from tests.tidy.source import ROOT

# Records from offset 20 on wait for the file `resume`, so that both workers hold a record when
# the leader is killed.
_HANDLER = """
if [ "$QUORUMQ_OFFSET" -ge 20 ]; then
  touch {worker}.blocked
  until [ -e resume ]; do sleep 0.1; done
fi
cat > {worker}.partial && mv {worker}.partial "{worker}-$QUORUMQ_OFFSET.done"
"""
_FIXTURE_TEST = """
pytest_plugins = ["quorumq.testing.fixtures"]

def test_a_record_is_stored(quorumq_client):
    quorumq_client.admin.create_topic("orders")
    assert quorumq_client.send("orders", b"2 teapots").offset == 0
"""
_WORKERS = ("first", "second")


def free_base_port() -> int:
    """Avoids the default ports, where the developer's own cluster may be listening."""
    for port in free_ports(20):
        layout = DevLayout(nodes=3, port=port)
        if all(is_free(used) for node in layout.node_ids for used in layout.ports(node).values()):
            return port
    raise OSError("found no free range of ports")


def processed(folder: Path) -> set[tuple[int, str]]:
    """Returns the offset and value of every record that a worker has finished."""
    return {(int(path.stem.split("-")[1]), path.read_text()) for path in folder.glob("*.done")}


@pytest.mark.timeout(600)
def test_the_readme_and_the_fixtures(tmp_path: Path, dist: Path) -> None:
    version = SERVER.newest_python
    python = find_python(version, tmp_path / "python")
    wheelhouse = download([*SERVER.dependencies, "pytest"], tmp_path / "wheelhouse", python)
    environment = Environment(tmp_path, wheelhouse, python)
    assert environment.run("python", "-V").startswith(f"Python {version}.")
    environment.install(*dist.glob("quorumq_server-*.whl"), "pytest")
    introduction = (ROOT / "README.md").read_text().partition("\n## ")[0]
    start, *commands = re.findall(
        r"^    (?!docker| )([^#\n]*quorumq [^#\n]*)", introduction, re.MULTILINE
    )
    program, *arguments = start.split()
    (tmp_path / "cluster.py").touch()  # The user's own modules must not hide the server's.
    port, banner = free_base_port(), tmp_path / "dev.out"
    with running(environment.bin / program, *arguments, f"--port={port}", output=banner) as dev:
        wait_until(lambda: "Ctrl-C" in banner.read_text(), dev)
        shell = ("env", f"PATH={environment.bin}", f"QUORUMQ_SERVERS=127.0.0.1:{port}", "/bin/sh")
        printed = [run(*shell, "-c", command, cwd=tmp_path) for command in commands]
    assert "hello" in printed[-1]
    assert dev.returncode == 0
    (tmp_path / "test_orders.py").write_text(_FIXTURE_TEST)
    (tmp_path / "node.py").touch()
    assert "1 passed" in environment.run("pytest", "test_orders.py")


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_two_workers_receive_a_whole_file_through_a_killed_leader(
    environment: Environment, clone: Path
) -> None:
    environment.install(f"git+{clone.as_uri()}")
    folder, program = environment.folder, environment.bin / "quorumq"
    text = (clone / "LICENSE").read_text()
    expected = set(enumerate(text.splitlines()))
    banner = folder / "dev.out"
    with contextlib.ExitStack() as stack:
        options = ("--nodes", "3", "--port", str(free_base_port()))
        dev = stack.enter_context(running(program, "dev", *options, output=banner))
        wait_until(lambda: "Ctrl-C" in banner.read_text(), dev)
        nodes = re.findall(r"node (\d) +clients (\S+) .* pid (\d+)", banner.read_text())
        pids = {int(node_id): int(pid) for node_id, _, pid in nodes}
        assert sorted(pids) == [1, 2, 3]
        server = ("--server", ",".join(address for _, address, _ in nodes))

        def quorumq(*arguments: str, stdin: str = "") -> str:
            return environment.run("quorumq", *server, *arguments, stdin=stdin)

        def leader() -> int:
            topic = json.loads(quorumq("-o", "json", "topic", "describe", "lines"))
            return int(topic["partitions"][0]["leader"]["node_id"])

        def is_settled() -> bool:
            (lag,) = json.loads(quorumq("-o", "json", "lag", "lines", "work"))
            return bool(lag["ack_floor"] == len(expected))

        quorumq("topic", "create", "lines")
        quorumq("subscription", "create", "lines", "work", "--kind", "queue")
        quorumq("produce", "lines", stdin=text)
        workers = []
        for name in _WORKERS:
            consume = ("consume", "lines", "work", "--exec", _HANDLER.format(worker=name))
            worker = running(program, *server, *consume, output=folder / f"{name}.out")
            workers.append(stack.enter_context(worker))
        stack.callback((folder / "resume").touch)
        wait_until(lambda: len(list(folder.glob("*.blocked"))) == len(_WORKERS), dev, *workers)

        killed = leader()
        os.kill(pids[killed], signal.SIGKILL)
        (folder / "resume").touch()

        wait_until(lambda: len(processed(folder)) >= len(expected), dev, *workers)
        assert processed(folder) == expected
        assert all(any(folder.glob(f"{name}-*.done")) for name in _WORKERS)
        wait_until(is_settled, dev, *workers)
        assert leader() != killed
        assert quorumq("read", "lines", "--value") == text
    assert dev.returncode == 0
