"""Controls the process that launches the nodes of a test cluster.

That process is the server's command `quorumq`, so the tests' interpreter needs no server. The
server's packages are named `node` and `cluster`, as an application's own modules may be, so the
process must not see the application's.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorumq.security_options import VARIABLES

_CLOSE_TIMEOUT_S = 60.0
_CONFLICTING_FILES = ("node.py", "node/__init__.py", "cluster.py", "cluster/__init__.py")


class ClusterError(Exception):
    """A test cluster could not start, or could not carry out a command."""


class Launcher:
    """Runs `quorumq dev --control`, which answers each command with one line of JSON."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        """Returns when every node is ready."""
        options = dict(options)
        environment = _environment(options.pop("environment", None) or {})
        arguments = ["dev", "--control", "--options", json.dumps(options, default=_to_json)]
        command = [_find_server(), *arguments]
        self._errors = tempfile.TemporaryFile("a+")  # noqa: SIM115  # until `close`
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            env=environment,
            text=True,
            start_new_session=True,  # After Ctrl-C, the teardown of fixtures still needs the nodes.
        )
        # One thread keeps commands and replies paired, even if a caller stops waiting.
        self._thread = ThreadPoolExecutor(max_workers=1)
        try:
            self._read_reply()
        except BaseException:
            self.close()
            raise

    def submit(self, command: str) -> Future[dict[str, Any]]:
        return self._thread.submit(self._exchange, command)

    def close(self) -> None:
        """Ends the process, which kills its nodes and deletes their temporary folder."""
        self._process.terminate()
        try:
            self._process.wait(_CLOSE_TIMEOUT_S)
        finally:
            self._process.kill()
            self._thread.shutdown()
            for file in filter(None, (self._process.stdin, self._process.stdout, self._errors)):
                with suppress(BrokenPipeError):
                    file.close()

    def _exchange(self, command: str) -> dict[str, Any]:
        with suppress(BrokenPipeError):  # Reading reports why the process has ended.
            print(command, file=self._process.stdin, flush=True)
        return self._read_reply()

    def _read_reply(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise self._exit_error()
        reply: dict[str, Any] = json.loads(line)
        if "ends" in reply:
            raise ClusterError(f"the test cluster has ended: {reply['ends']}")
        if not reply["ok"]:
            raise ClusterError(reply["error"])
        return reply

    def _exit_error(self) -> ClusterError:
        code = self._process.wait()
        self._errors.seek(0)
        output = self._errors.read().strip()
        return ClusterError(f"the test cluster has ended with exit code {code}\n{output}")


def apply_definitions(file: Path, servers: str, credentials: Mapping[str, str]) -> None:
    """Runs `quorumq definitions apply`. Raises ClusterError with its output if it fails."""
    environment = _environment({})
    # The developer's shell and saved contexts may describe another cluster.
    for variable in (*VARIABLES.values(), "QUORUMQ_CONTEXT"):
        environment.pop(variable, None)
    with tempfile.TemporaryDirectory() as empty_folder:
        environment["QUORUMQ_CONTEXT_FILE"] = str(Path(empty_folder, "contexts.json"))
        environment["QUORUMQ_SERVERS"] = servers
        arguments = ["definitions", "apply", "--yes", str(file.absolute())]
        result = subprocess.run(
            [_find_server(), *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env={**environment, **credentials},
            text=True,
        )
    if result.returncode != 0:
        raise ClusterError(f"{file} could not be applied:\n{result.stdout}{result.stderr}")


def _find_server() -> str:
    """Prefers the command of this interpreter's environment, which need not be activated."""
    own = sysconfig.get_path("scripts")
    users = sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user"))
    command = shutil.which("quorumq", path=os.pathsep.join([own, *os.get_exec_path(), users]))
    if command is None:
        raise ClusterError(
            "a test cluster needs the command `quorumq` on the PATH: install quorumq-server, in"
            " this environment or in another one"
        )
    return command


def _environment(overrides: Mapping[str, str]) -> dict[str, str]:
    environment = {**os.environ, **overrides}
    folders = environment.get("PYTHONPATH", "").split(os.pathsep)
    harmless = [folder for folder in folders if not _hides_server(Path(folder))]
    environment["PYTHONPATH"] = os.pathsep.join(harmless)
    return environment


def _hides_server(folder: Path) -> bool:
    is_server = (folder / "node/cli/local.py").is_file()
    return not is_server and any((folder / name).is_file() for name in _CONFLICTING_FILES)


def _to_json(value: object) -> object:
    """Converts paths and other values of settings to the text that a node's flag would have."""
    return dict(value) if isinstance(value, Mapping) else str(value)
