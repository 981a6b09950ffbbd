"""Migrates FOLDER, and kills itself at the Nth point before or after a write."""

import asyncio
import itertools
import os
import signal
import sys
from pathlib import Path

from node.store.migration.folder import migrate
from node.store.storage.engine import RocksEngine


def main(folder, fatal_point):
    points = itertools.count()

    def pass_point():
        if next(points) == fatal_point:
            os.kill(os.getpid(), signal.SIGKILL)

    def interruptible(function):
        def call(*arguments):
            pass_point()
            function(*arguments)
            pass_point()

        return call

    RocksEngine.write = interruptible(RocksEngine.write)
    Path.rename = interruptible(Path.rename)
    asyncio.run(migrate(folder))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
