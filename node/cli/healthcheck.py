"""`python -I -m node.cli.healthcheck` is the image's HEALTHCHECK. It exits with 0 or 1.

It runs every few seconds, so it imports nothing of the server. It reads the few settings that it
needs from the command line and the environment of the container's node.
"""

from __future__ import annotations

import http.client
import os
import ssl
import sys
from contextlib import closing

_TIMEOUT_S = 4.0
_PROGRAMS = ("quorumq", "node")  # The second is `python -m node`.
# A node accepts IPv4 on each of these, whereas a container may lack the address ::1.
_WILDCARD_HOSTS = ("", "*", "0.0.0.0", "::")


def main() -> int:
    processes = _own_processes()
    commands = {pid: _command(pid) for pid in processes}
    nodes = [pid for pid, words in commands.items() if words[:1] == ["serve"]]
    if nodes:
        return _probe(_settings(commands[nodes[0]], _words(nodes[0], "environ")))
    is_starting = any(words[:1] == ["dev"] for words in commands.values())
    if 1 in processes and not is_starting:
        print("this container runs no node")
        return 0
    return _probe(_settings([], [f"{name}={value}" for name, value in os.environ.items()]))


def _own_processes() -> list[int]:
    """Returns the processes that have this root directory. /proc may also show the host's."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            if os.path.samefile(f"/proc/{name}/root", "/"):
                found.append(int(name))
        except OSError:
            continue
    return sorted(found)


def _words(pid: int, name: str) -> list[str]:
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return os.fsdecode(file.read()).split("\0")
    except OSError:  # The process has ended.
        return []


def _command(pid: int) -> list[str]:
    """Returns the arguments of `quorumq`, or nothing if the process is another program."""
    words = _words(pid, "cmdline")
    for index, word in enumerate(words):
        if os.path.basename(word) in _PROGRAMS:
            return words[index + 1 :]
    return []


def _settings(arguments: list[str], environment: list[str]) -> dict[str, str]:
    """Returns the settings as text, with the precedence of node/base/config/sources.py."""
    settings = {}
    for variable, _, value in (entry.partition("=") for entry in environment):
        if value and variable.startswith("QUORUMQ_"):
            settings[variable.removeprefix("QUORUMQ_").lower()] = value
    for word, following in zip(arguments, [*arguments[1:], ""], strict=False):
        if word.startswith("--"):
            flag, equals, value = word[2:].partition("=")
            settings[flag.replace("-", "_")] = value if equals else following
    if "config" not in settings:
        return settings
    return _file_settings(settings["config"]) | settings


def _file_settings(path: str) -> dict[str, str]:
    import tomllib

    with open(path, encoding="utf-8-sig") as file:
        content = tomllib.loads(file.read())
    content |= {f"tls_{name}": value for name, value in content.get("tls", {}).items()}
    return {name: str(value) for name, value in content.items()}


def _probe(settings: dict[str, str]) -> int:
    if not settings.get("metrics_listen"):
        print("metrics_listen is not set")
        return 0
    # Swarm resolves the names of healthy containers only, and a member is not ready until it has
    # reached its peers.
    has_peers = "," in settings.get("peers", "")
    path = "/healthz" if has_peers else "/readyz"
    try:
        with closing(_connection(settings)) as connection:
            connection.request("GET", path)
            answer = connection.getresponse()
            print(answer.read().decode(errors="replace").strip())
    except (OSError, http.client.HTTPException) as error:
        print(f"{path}: {error}")
        return 1
    return 0 if answer.status == 200 else 1


def _connection(settings: dict[str, str]) -> http.client.HTTPConnection:
    """Unlike urllib, http.client ignores the proxies that the environment names."""
    host, _, port = settings["metrics_listen"].strip().rpartition(":")
    host = host.strip("[]")
    if host in _WILDCARD_HOSTS:
        host = "127.0.0.1"
    if not settings.get("tls_cert_file"):
        return http.client.HTTPConnection(host, int(port), timeout=_TIMEOUT_S)
    # The request has no secret, and the certificate need not name the local address.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return http.client.HTTPSConnection(host, int(port), timeout=_TIMEOUT_S, context=context)


if __name__ == "__main__":
    sys.exit(main())
