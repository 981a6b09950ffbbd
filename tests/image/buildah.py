"""Builds and runs images with buildah, which needs neither an engine nor a registry."""

import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

from tests.tidy.source import ROOT

BUILDAH = ("buildah", "--storage-driver=vfs")
BASE_IMAGE = "localhost/quorumq-base"
_DEFAULT_MIRROR = ""
_PACKAGES = "python3,python3-venv,python-is-python3,ca-certificates"
# A build reaches package indexes in the same way as this machine.
_INDEX_FILES = ("etc/ssl/certs/ca-certificates.crt", "etc/pip.conf")


def buildah(*arguments):
    return subprocess.check_output([*BUILDAH, *map(str, arguments)], text=True).strip()


def ensure_base_image(folder):
    """Makes a stand-in for python:3.14-slim from Debian's packages, unless it exists."""
    if BASE_IMAGE in buildah("images", "--format={{.Name}}").split():
        return
    root = folder / "base"
    options = ["--variant=minbase", f"--include={_PACKAGES}"]
    # An older debootstrap has no script for this suite, but sid's is the same.
    subprocess.run(["debootstrap", *options, "forky", root, _DEFAULT_MIRROR, "sid"], check=True)
    for name in _INDEX_FILES:
        if Path("/", name).exists():
            shutil.copy(Path("/", name), root / name)
    # The official image has no bytecode either.
    for cache in [*root.glob("usr/lib/python3*/**/__pycache__"), root / "var/cache/apt/archives"]:
        shutil.rmtree(cache)
    container = buildah("from", "scratch")
    try:
        buildah("copy", container, root, "/")
        buildah("config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin", container)
        buildah("commit", container, BASE_IMAGE)
    finally:
        buildah("rm", container)
        shutil.rmtree(root)


def build(tag):
    # Only Docker's format has a HEALTHCHECK.
    options = ["--pull-never", "--isolation=chroot", "--network=host", "--format=docker"]
    buildah("build", *options, f"--build-arg=BASE_IMAGE={BASE_IMAGE}", f"--tag={tag}", ROOT)


class BuildahContainer:
    """Has the methods of tests.operations.containers.Container. `volumes` maps paths inside to
    those outside."""

    def __init__(self, network, tag, volumes, environment=None, user=""):
        self.config = json.loads(buildah("inspect", "--type=image", tag))["Docker"]["config"]
        self._network = network
        enter, self.address = network.attach()
        name = buildah("from", "--pull-never", tag)
        network.cleanup.callback(buildah, "rm", name)
        mounts = [f"--volume={outside}:{inside}" for inside, outside in volumes.items()]
        options = ["--isolation=chroot", "--cap-drop=ALL", *mounts]
        options += [f"--env={name}={value}" for name, value in (environment or {}).items()]
        options += [f"--user={user}"] if user else []
        options += ["--no-hosts"] if "/etc/hosts" in volumes else []
        self._prefix = [*enter, *BUILDAH, "run", *options, name, "--"]

    def start(self, name, program):
        self.process = self._network.start(name, [*self._prefix, *program])
        self._network.cleanup.callback(self._kill)

    def run(self, *program, check=True):
        result = subprocess.run([*self._prefix, *program], capture_output=True, text=True)
        assert not (check and result.returncode), result.stdout + result.stderr
        return result

    def is_healthy(self):
        _, *program = self.config["Healthcheck"]["Test"]
        return self.run(*program, check=False).returncode == 0

    def stop(self, timeout_s):
        """Signals the program itself, as an engine does."""
        os.kill(self._innermost_process(), signal.SIGTERM)
        return self.process.wait(timeout_s)

    def _kill(self):
        """The program would outlive a killed buildah."""
        if self.process.poll() is None:
            os.kill(self._innermost_process(), signal.SIGKILL)

    def _innermost_process(self):
        pid = self.process.pid
        while children := _children(pid):
            pid = children[0]
        return pid


def _children(pid):
    found = subprocess.run(["pgrep", f"--parent={pid}"], capture_output=True, text=True)
    return [int(child) for child in found.stdout.split()]
