"""Reads the operator's keys from a file, or from the output of a command.

Both have one key per line, with the current key first. Empty lines and lines that begin with `#`
are ignored.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import stat
import subprocess
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from node.base.encryption.keys import Key, Keyring
from node.base.startup import KeyCommandFailed, WrongKey
from node.base.system_calls import private_file

KEY_COMMAND_TIMEOUT_S = 30.0
_TEXT_BYTES_MAX = 64 << 10
_POLL_S = 0.01
_OUTPUT = "the output of the key command"


@dataclass(frozen=True, slots=True)
class KeySource:
    """Names either a key file or a shell command."""

    file: Path | None = None
    command: str = ""
    timeout_s: float = KEY_COMMAND_TIMEOUT_S

    @classmethod
    def of(cls, file: Path | None, command: str | None) -> KeySource | None:
        """Returns None if neither is given."""
        return cls(file, command or "") if file or command else None

    def exposure(self) -> str:
        """Returns a warning if every user may read the file. Its group may, because that is how
        Kubernetes and systemd grant access to a secret."""
        with contextlib.suppress(OSError):
            mode = self.file.stat().st_mode if self.file else 0
            if stat.S_ISREG(mode) and mode & stat.S_IROTH:
                return f"all users can read the key file {self.file}; restrict it with `chmod o-r`"
        return ""

    async def fetch(self) -> Keyring:
        """Works like `read`, in a thread. Cancelling it ends the command."""
        cancelled = threading.Event()
        try:
            return await asyncio.to_thread(self.read, cancelled)
        finally:
            cancelled.set()

    def read(self, cancelled: threading.Event | None = None) -> Keyring:
        """Raises WrongKey or KeyCommandFailed. Blocks for up to `timeout_s`."""
        if self.file is None:
            try:
                return _parse(self._run(cancelled or threading.Event()), _OUTPUT)
            except ValueError as error:
                raise KeyCommandFailed(str(error)) from None
            except OSError as error:
                raise KeyCommandFailed(f"cannot run the key command: {error}") from None
        try:
            with self.file.open("rb") as file:
                return _parse(file.read(_TEXT_BYTES_MAX), str(self.file))
        except ValueError as error:
            raise WrongKey(f"{error}; `quorumq key generate` creates one") from None
        except OSError as error:
            raise WrongKey(f"cannot read the key file {self.file}: {error.strerror}") from None

    def _run(self, cancelled: threading.Event) -> bytes:
        # Unlike pipes, files need no reader, and a daemon that inherits them delays nothing.
        with private_file() as (output, _), private_file() as (errors, _):
            process = subprocess.Popen(
                self.command,
                shell=True,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                start_new_session=True,
            )
            ends_at = time.monotonic() + self.timeout_s
            try:
                while (status := process.poll()) is None:
                    if cancelled.wait(_POLL_S) or time.monotonic() > ends_at:
                        message = f"the key command did not finish within {self.timeout_s:g} s"
                        raise KeyCommandFailed(message)
            finally:
                if process.returncode is None:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
            if status:
                stderr = _content(errors).decode(errors="replace").strip()
                last_line = stderr.rpartition("\n")[2][:200]
                detail = f": {last_line}" if last_line else ""
                raise KeyCommandFailed(f"the key command failed with status {status}{detail}")
            return _content(output)


def _content(file: IO[bytes]) -> bytes:
    return os.pread(file.fileno(), _TEXT_BYTES_MAX, 0)


def decoded(data: bytes, origin: str) -> str:
    """Decodes UTF-8, in which a comment may hold any bytes. Raises WrongKey for UTF-16."""
    if b"\0" in data:
        raise WrongKey(
            f"{origin} contains NUL, so it is not UTF-8 text; if it is UTF-16, keep its keys and"
            " convert it with `iconv -f UTF-16 -t UTF-8`"
        )
    return data.decode("utf-8-sig", "replace")


def _parse(text: bytes, origin: str) -> Keyring:
    """Raises ValueError or WrongKey."""
    keys = []
    for number, line in enumerate(decoded(text, origin).splitlines(), start=1):
        word = line.strip()
        if word and not word.startswith("#"):
            try:
                keys.append(Key.parse(word))
            except ValueError as error:
                raise ValueError(f"line {number} of {origin} {error}") from None
    if not keys:
        raise ValueError(f"{origin} contains no key")
    return Keyring(tuple(keys), origin)
