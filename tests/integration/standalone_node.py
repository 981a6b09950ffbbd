"""Runs `quorumq serve --standalone` on free loopback ports."""

import base64
import contextlib
import json
import os
import subprocess
import sys
import urllib.error
import urllib.request

from node.base.background.timing import poll_until
from node.base.config import variable_of
from node.base.config.standalone import STANDARD_PORTS
from node.local_node import free_ports

READY = "this standalone node is ready"
_LISTENERS = ("listen", "http_listen", "metrics_listen", "sqs_listen", *STANDARD_PORTS)


def _start(command, environment, log):
    return subprocess.Popen(command, env=environment, stdout=log, stderr=log)


class StandaloneNode:
    """Each `running` is one start on the same data, as a new container on the same volume."""

    def __init__(self, folder, *arguments):
        self.environment = {}  # can select the code of another release
        self._arguments = arguments
        self.data_dir = folder / "data"
        self._log_path = folder / "node.log"
        *ports, self.containers_port, self.peer_port = free_ports(len(_LISTENERS) + 2)
        self.ports = dict(zip(_LISTENERS, ports, strict=True))
        self.endpoint = f"127.0.0.1:{self.ports['listen']}"

    @property
    def log(self):
        """Returns the log of the latest start."""
        return self._log_path.read_text()

    @property
    def warnings(self):
        entries = (json.loads(line) for line in self.log.splitlines() if line.startswith("{"))
        return [entry["event"] for entry in entries if entry["level"] == "warning"]

    @contextlib.asynccontextmanager
    async def running(self, *, until=READY, **variables):
        """Enters when the log has `until`, or the process has ended. Settings give the names."""
        listeners = {name: f"127.0.0.1:{port}" for name, port in self.ports.items()}
        settings = {"data_dir": self.data_dir, "disk_ballast_bytes": 0, **listeners}
        settings["kafka_extra_listen"] = f"containers=127.0.0.1:{self.containers_port}"
        environment = {variable_of(name): str(one) for name, one in (settings | variables).items()}
        command = [sys.executable, "-m", "node", "serve", "--standalone", *self._arguments]
        with self._log_path.open("w") as log:
            process = _start(command, os.environ | self.environment | environment, log)
        try:
            await poll_until(lambda: process.poll() is not None or until in self.log, 0.05)
            yield process
        finally:
            process.kill()
            process.wait()
        assert "Traceback" not in self.log

    async def exit_code(self, **variables):
        async with self.running(**variables) as process:
            return process.poll()

    def login_status(self, user="", password=""):
        url = f"http://127.0.0.1:{self.ports['http_listen']}/api/whoami"
        credentials = base64.b64encode(f"{user}:{password}".encode()).decode()
        headers = {"Authorization": f"Basic {credentials}"} if user else {}
        try:
            with urllib.request.urlopen(urllib.request.Request(url, headers=headers)) as response:
                return response.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code
