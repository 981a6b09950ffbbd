"""Gives the bytes meaning: storage, partitions, services and the command line."""

import sys

# Every entry point passes here before it imports a module that Windows lacks.
if sys.platform == "win32":
    sys.exit("quorumq-server does not run on Windows; use WSL 2 or a Linux container.")
