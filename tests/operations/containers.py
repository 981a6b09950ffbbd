"""Stands in for a container engine, using namespaces and chroot. It needs root.

The base image is this machine's /usr with conda-forge's Python in /usr/local, where the official
image has it. All mounts and addresses exist only in namespaces that end with their processes.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from string import Template
from typing import Any

from tests.operations.programs import CACHE, conda_program
from tests.tidy.source import ROOT

PYTHON_VERSION = "3.14.8"
HOST_ADDRESS = "10.88.0.1"
_PATH = "/usr/local/bin:/usr/sbin:/usr/bin"
_CLONE_NEWNET = 0x40000000
# A build reaches package indexes in the same way as this process.
_INDEX_VARIABLES = re.compile(r"PIP_.*|SSL_CERT_.*|NPM_CONFIG_REGISTRY|.*_PROXY", re.IGNORECASE)
_INDEX_FILES = ("/etc/hosts", "/etc/resolv.conf", "/etc/pip.conf", "/etc/ssl")


def can_isolate() -> bool:
    probe = ["unshare", "--net", "--mount", "ip", "link", "add", "name", "test", "type", "bridge"]
    return subprocess.run(probe, capture_output=True).returncode == 0


def wait_until[R](condition: Callable[[], R], what: str, timeout_s: float = 300) -> R:
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.5)
    return result


@dataclass(frozen=True)
class Mount:
    source: Path
    target: str
    read_only: bool = False


@dataclass
class Image:
    """One stage of the Dockerfile."""

    root: Path
    environment: dict[str, str] = field(default_factory=lambda: {"PATH": _PATH})
    user: str = "0:0"
    workdir: str = "/"
    entrypoint: list[str] = field(default_factory=list)
    arguments: list[str] = field(default_factory=list)
    healthcheck: list[str] = field(default_factory=list)

    def path(self, inside: str) -> Path:
        return self.root / os.path.join(self.workdir, inside).lstrip("/")

    def command(
        self, program: Sequence[str], mounts: Sequence[Mount], *, user: str, read_only: bool
    ) -> list[str]:
        """Returns a command that runs `program` in this image."""
        python = conda_program("python", PYTHON_VERSION, "python").parents[1]
        mounts = [Mount(Path("/usr"), "/usr", True), Mount(python, "/usr/local", True), *mounts]
        steps: list[list[Any]] = [["mount", "--bind", self.root, self.root]]
        for mount in mounts:
            target = self.path(mount.target)
            if mount.source.is_dir():
                target.mkdir(parents=True, exist_ok=True)
            else:
                target.touch()
            mode = "ro" if mount.read_only else "rw"
            steps.append(["mount", "--bind", "-o", mode, mount.source, target])
        steps += [["mount", "--rbind", name, self.path(name)] for name in ("/dev", "/proc")]
        if read_only:
            steps.append(["mount", "-o", "remount,bind,ro", self.root])
        uid, gid = user.split(":")
        limits = ["--clear-groups", "--no-new-privs", "--pdeathsig=KILL"]
        limits += [] if uid == "0" else ["--bounding-set=-all"]
        as_user = ["setpriv", f"--reuid={uid}", f"--regid={gid}", *limits]
        steps.append(["exec", "chroot", self.root, *as_user, "env", "-C", self.workdir, *program])
        script = "\n".join(shlex.join(map(str, step)) for step in steps)
        return ["unshare", "--mount", "--propagation=private", "sh", "-ec", script]


def build_image(folder: Path) -> Image:
    """Carries out the Dockerfile, and fails on an instruction that it does not implement."""
    text = re.sub(r"^#.*\n", "", (ROOT / "Dockerfile").read_text(), flags=re.MULTILINE)
    stages: dict[str, Image] = {}
    for line in filter(None, text.replace("\\\n", " ").splitlines()):
        instruction, _, rest = line.partition(" ")
        match instruction, rest.split():
            case "ARG", [default]:
                release = PYTHON_VERSION.rpartition(".")[0]
                assert default == f"BASE_IMAGE=python:{release}-slim"
            case "FROM", ["${BASE_IMAGE}", *alias]:
                name = alias[-1] if alias else "final"
                image = stages[name] = _base_image(folder / name)
            case "WORKDIR", [path]:
                image.path(path).mkdir(parents=True, exist_ok=True)
                image.workdir = path
            case "COPY", [".", target]:
                _copy_context(image.path(target))
            case "COPY", [stage, source, target]:
                source_path = stages[stage.removeprefix("--from=")].path(source)
                shutil.copytree(source_path, image.path(target), symlinks=True)
            case "RUN", _:
                _run_step(image, rest)
            case "ENV", pairs:
                expanded = [Template(pair).substitute(image.environment) for pair in pairs]
                image.environment |= dict(pair.split("=", 1) for pair in expanded)
            case "USER", [user]:
                image.user = user
            case "ENTRYPOINT", _:
                image.entrypoint = json.loads(rest)
            case "CMD", _:
                image.arguments = json.loads(rest)
            case "HEALTHCHECK", _:
                image.healthcheck = json.loads(rest.partition(" CMD ")[2])
            case _:
                assert instruction in ("EXPOSE", "VOLUME"), line
    return image


def _base_image(root: Path) -> Image:
    for name in ("dev", "etc", "proc", "tmp", "usr/local"):
        (root / name).mkdir(parents=True)
    for name in ("bin", "lib", "lib64", "sbin"):
        (root / name).symlink_to(f"usr/{name}")
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    return Image(root)


def _copy_context(target: Path) -> None:
    """Copies what .dockerignore admits, without generated files that a fresh checkout lacks."""
    rules = (ROOT / ".dockerignore").read_text().splitlines()
    assert "*" in rules
    admitted = [rule[1:] for rule in rules if rule.startswith("!")]
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *admitted]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
        if (ROOT / name).exists():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name)


def _run_step(image: Image, script: str) -> None:
    downloads = CACHE / "image-downloads"
    downloads.mkdir(parents=True, exist_ok=True)
    mounts = [Mount(Path(name), name, True) for name in _INDEX_FILES if Path(name).exists()]
    mounts.append(Mount(downloads, "/root/.cache"))
    environment = {k: v for k, v in os.environ.items() if _INDEX_VARIABLES.fullmatch(k)}
    command = image.command(["sh", "-c", script], mounts, user=image.user, read_only=False)
    subprocess.run(command, env={**environment, **image.environment, "HOME": "/root"}, check=True)


class Network:
    """A host with a bridge for containers, cut off from the machine's own network."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.hosts_file = folder / "hosts"
        self.cleanup = contextlib.ExitStack()
        self._numbers = itertools.count(2)
        self._host = self._new_namespace()
        self.on_host = _entering(self._host)
        self._thread = ThreadPoolExecutor(1, initializer=self._move_thread_to_host)
        self.cleanup.callback(self._thread.shutdown)
        self.set_names({})
        bridge = f"addr add {HOST_ADDRESS}/24 dev containers\nlink set containers up"
        _configure(self._host, f"link add name containers type bridge\n{bridge}")

    def attach(self) -> tuple[list[str], str]:
        """Returns the command prefix that enters a new namespace, and its unique IP address."""
        number, holder = next(self._numbers), self._new_namespace()
        address = f"{HOST_ADDRESS.rpartition('.')[0]}.{number}"
        cable = f"link add name veth{number} type veth peer name eth0 netns {holder}"
        _configure(self._host, f"{cable}\nlink set veth{number} master containers up")
        _configure(holder, f"addr add {address}/24 dev eth0\nlink set eth0 up")
        return _entering(holder), address

    def set_names(self, addresses: Mapping[str, str]) -> None:
        """Replaces the host names. The file is mounted, so it is overwritten in one write."""
        lines = [f"{address} {name}\n" for name, address in addresses.items()]
        self.hosts_file.touch()
        with self.hosts_file.open("r+", buffering=8192) as file:
            file.write("".join(["127.0.0.1 localhost\n", *lines]).ljust(4000) + "\n")

    def call[R](self, function: Callable[..., R], *arguments: Any, **options: Any) -> R:
        """Calls a function whose sockets belong to the host."""
        return self._thread.submit(function, *arguments, **options).result()

    def publish(self, listen: tuple[str, int], target: tuple[str, int]) -> None:
        """Forwards a port of the host to a container."""
        listener = self.cleanup.enter_context(self.call(socket.create_server, listen))
        self.cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
        self.call(_in_background, _forward, listener, target)

    def start(self, name: str, command: Sequence[Any], **options: Any) -> subprocess.Popen[bytes]:
        """Starts a process that is killed with the network, and logs to NAME.log."""
        with (self.folder / f"{name}.log").open("a") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, **options)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def close(self) -> None:
        self.cleanup.close()
        for log in sorted(self.folder.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")

    def _new_namespace(self) -> int:
        """Returns the id of a process that holds the namespace until its input closes."""
        command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo ready && exec cat"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.cleanup.enter_context(holder)
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"ready\n"
        return holder.pid

    def _move_thread_to_host(self) -> None:
        with open(f"/proc/{self._host}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), _CLONE_NEWNET) == 0


class Container:
    """Runs programs with a read-only image, no capabilities and an address of their own."""

    def __init__(
        self,
        network: Network,
        image: Image,
        environment: Mapping[str, str],
        mounts: Sequence[Mount],
        *,
        user: str = "",
        on_host: bool = False,
    ) -> None:
        self._enter, self.address = (network.on_host, HOST_ADDRESS) if on_host else network.attach()
        self._network = network
        self._image = image
        self._environment = {**image.environment, "HOME": "/", **environment}
        self._mounts = [*mounts, Mount(network.hosts_file, "/etc/hosts", True)]
        self._user = user or image.user

    def start(self, name: str, program: Sequence[str]) -> None:
        self.process = self._network.start(name, self._command(program), env=self._environment)

    def is_healthy(self) -> bool:
        """Runs the image's HEALTHCHECK."""
        return self.run(*self._image.healthcheck, check=False).returncode == 0

    def stop(self, timeout_s: float) -> int:
        self.process.terminate()
        return self.process.wait(timeout_s)

    def run(self, *program: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            self._command(program), env=self._environment, capture_output=True, text=True
        )
        assert not (check and result.returncode), result.stdout + result.stderr
        return result

    def _command(self, program: Sequence[str]) -> list[str]:
        inside = self._image.command(program, self._mounts, user=self._user, read_only=True)
        return [*self._enter, *inside]


def _entering(holder: int) -> list[str]:
    return ["nsenter", f"--net=/proc/{holder}/ns/net"]


def _configure(holder: int, commands: str) -> None:
    subprocess.run([*_entering(holder), "ip", "-batch", "-"], input=commands, text=True, check=True)


def _in_background(function: Callable[..., None], *arguments: Any) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


def _forward(listener: socket.socket, target: tuple[str, int]) -> None:
    with contextlib.suppress(OSError):
        while True:
            _in_background(_relay, listener.accept()[0], target)


def _relay(client: socket.socket, target: tuple[str, int]) -> None:
    with contextlib.suppress(OSError), client, socket.create_connection(target) as server:
        _in_background(_copy, client, server)
        _copy(server, client)


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)
