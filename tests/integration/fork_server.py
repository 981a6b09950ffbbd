"""Imports the broker once, then forks a process for each request of forks.py.

This program also runs with the code of earlier releases, so it imports nothing from `tests`.
"""

import atexit
import contextlib
import gc
import importlib
import io
import json
import os
import pkgutil
import re
import runpy
import socket
import sys

REQUEST_BYTES_MAX = 1 << 20


def preload():
    from node.cli import root

    # Like any command, this sets the variables that gRPC reads when it is imported.
    with contextlib.redirect_stdout(io.StringIO()):
        root.run(["--help"])
    if hasattr(importlib.import_module("node.server"), "__path__"):  # It is a package from 0.3.0.
        importlib.import_module("node.server.node")
    for name, _ in root.COMMANDS.values():
        # Earlier releases list absolute names.
        importlib.import_module("node.cli." + name.removeprefix("node.cli."))


def preload_protocols(arguments):
    """Imports the optional protocols that a node with these arguments would import."""
    listeners = r"--(http|sqs|kafka|amqp|redis|mqtt|openwire)-listen="
    for listener in re.findall(listeners, " ".join(arguments)):
        name = "activemq" if listener == "openwire" else listener
        package = importlib.import_module(f"node.protocols.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)


def fork_orphan():
    """Forks twice. Returns True in the grandchild, once the nearest subreaper has adopted it."""
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread"
    gc.freeze()  # A collection in the child would copy every page that it visits.
    reading_end, writing_end = os.pipe()
    if child := os.fork():
        os.waitpid(child, 0)
    elif os.fork():
        os._exit(0)
    os.close(writing_end)
    if not child:
        os.read(reading_end, 1)  # The server closes its end after the wait.
    os.close(reading_end)
    return not child


def serve(connection):
    """Returns the interpreter's arguments in each new process, and exits with the connection."""
    while True:
        message, streams, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 3)
        if not message:
            os._exit(0)
        arguments, environment = json.loads(message)
        preload_protocols(arguments)
        is_new_process = fork_orphan()
        for number, stream in enumerate(streams):
            if is_new_process:
                os.dup2(stream, number)
            os.close(stream)
        if is_new_process:
            os.environ.clear()
            os.environ.update(environment)
            os.setsid()
            connection.send(b"%d" % os.getpid())
            return arguments


def run(arguments):
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        runpy.run_path(arguments[0], run_name="__main__")


def main():
    code = None

    # As the first handler, this runs last. It skips the destruction of all modules, which would
    # copy most of the server's memory and cost more than a typical command.
    @atexit.register
    def exit_early():
        if isinstance(code, int):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)

    preload()
    with socket.socket(fileno=int(sys.argv[1])) as connection:
        arguments = serve(connection)
    try:
        run(arguments)
        code = 0
    except SystemExit as ending:
        code = ending.code
        raise


if __name__ == "__main__":
    main()
