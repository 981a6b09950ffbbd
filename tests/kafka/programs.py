"""Runs client programs."""

from __future__ import annotations

import os
import subprocess


def output_of(*command: object, text: str = "", **variables: str) -> str:
    """Only PATH is inherited, so that a developer's settings cannot redirect a client."""
    environment = {"PATH": os.environ["PATH"], **variables}
    done = subprocess.run(
        command, input=text, env=environment, capture_output=True, encoding="utf-8", timeout=100
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
