"""Downloads the console's JavaScript libraries, as locked in package-lock.json, without Node.js.

The build hook loads this file by its path, so it imports only the standard library. To repair an
installation whose download failed, run `python -m node.console.libraries`.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import http.client
import io
import json
import os
import sys
import tarfile
import urllib.request
from dataclasses import dataclass
from pathlib import Path

DEFAULT_REGISTRY = "https://registry.npmjs.org"
CONSOLE = Path(__file__).parent
LOCK = CONSOLE / "package-lock.json"
VENDOR = CONSOLE / "static" / "vendor"

# Maps each package's files to their names in the vendor folder.
FILES = {
    "htm": {"dist/htm.module.js": "htm.js", "LICENSE": "htm.LICENSE.txt"},
    "preact": {
        "dist/preact.mjs": "preact.js",
        "hooks/dist/hooks.mjs": "preact-hooks.js",
        "LICENSE": "preact.LICENSE.txt",
    },
    "uplot": {
        "dist/uPlot.esm.js": "uplot.js",
        "dist/uPlot.min.css": "uplot.css",
        "LICENSE": "uplot.LICENSE.txt",
    },
}
_MANIFEST = "versions.txt"
_TIMEOUT_S = 20
_TARBALL_BYTES_MAX = 16 << 20


class LibraryUnavailable(Exception):
    """A library could not be downloaded, or its content differs from the lock file."""


@dataclass(frozen=True)
class LockedPackage:
    """Identifies one npm package. `integrity` is `sha512-` followed by the base64 digest."""

    name: str
    version: str
    integrity: str

    @property
    def file_name(self) -> str:
        return f"{self.name}-{self.version}.tgz"

    def matches(self, tarball: bytes) -> bool:
        digest = base64.b64encode(hashlib.sha512(tarball).digest()).decode()
        return self.integrity == f"sha512-{digest}"


def locked_packages(lock: Path = LOCK) -> list[LockedPackage]:
    """Returns the packages that the browser loads."""
    packages = json.loads(lock.read_text(encoding="utf-8"))["packages"]
    entries = {name: packages[f"node_modules/{name}"] for name in FILES}
    return [LockedPackage(name, it["version"], it["integrity"]) for name, it in entries.items()]


def is_installed(folder: Path = VENDOR, lock: Path = LOCK) -> bool:
    """Returns whether `folder` holds all files of the locked versions."""
    names = [_MANIFEST, *(name for files in FILES.values() for name in files.values())]
    if not all((folder / name).is_file() for name in names):
        return False
    return (folder / _MANIFEST).read_bytes() == _manifest(locked_packages(lock))


def install(folder: Path = VENDOR, lock: Path = LOCK) -> None:
    """Writes the libraries and their licences into `folder`.

    Raises LibraryUnavailable, and then leaves `folder` unchanged.
    """
    packages = locked_packages(lock)
    contents: dict[str, bytes] = {}
    for package in packages:
        contents |= _extract(package, _tarball(package))
    folder.mkdir(parents=True, exist_ok=True)
    # The manifest comes last, so that an interrupted installation does not count as complete.
    (folder / _MANIFEST).unlink(missing_ok=True)
    for name, content in (contents | {_MANIFEST: _manifest(packages)}).items():
        (folder / name).write_bytes(content)


def _manifest(packages: list[LockedPackage]) -> bytes:
    return "".join(f"{it.name} {it.version} {it.integrity}\n" for it in packages).encode()


def _tarball(package: LockedPackage) -> bytes:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "quorumq/npm")
    with contextlib.suppress(OSError):
        if package.matches(cached := (cache / package.file_name).read_bytes()):
            return cached
    tarball = _download(package)
    if not package.matches(tarball):
        raise LibraryUnavailable(f"{package.file_name} does not match its hash in {LOCK.name}")
    # The cache is optional: the home folder may be read-only.
    with contextlib.suppress(OSError):
        cache.mkdir(parents=True, exist_ok=True)
        (cache / package.file_name).write_bytes(tarball)  # A partial one fails the hash above.
    return tarball


def _download(package: LockedPackage) -> bytes:
    configured = os.environ.get("npm_config_registry") or os.environ.get("NPM_CONFIG_REGISTRY")  # noqa: SIM112
    url = f"{(configured or DEFAULT_REGISTRY).rstrip('/')}/{package.name}/-/{package.file_name}"
    try:
        with urllib.request.urlopen(url, timeout=_TIMEOUT_S) as response:
            return bytes(response.read(_TARBALL_BYTES_MAX))
    except OSError as error:
        raise LibraryUnavailable(f"cannot download {package.file_name}: {error}") from None
    except (ValueError, http.client.HTTPException) as error:
        # The text of these errors can quote the URL, which may contain a password.
        problem = f"{type(error).__name__}; check npm_config_registry"
        raise LibraryUnavailable(f"cannot download {package.file_name}: {problem}") from None


def _extract(package: LockedPackage, tarball: bytes) -> dict[str, bytes]:
    contents = {}
    with tarfile.open(fileobj=io.BytesIO(tarball)) as archive:
        for source, name in FILES[package.name].items():
            member = archive.extractfile(f"package/{source}")
            assert member is not None, f"{source} of {package.name} is not a regular file"
            # Browsers resolve a bare name only through an import map, which the CSP forbids.
            content = member.read().replace(b'from"preact"', b'from"./preact.js"')
            contents[name] = content.partition(b"//# sourceMappingURL=")[0]
    return contents


def main() -> None:
    try:
        install()
    except (LibraryUnavailable, OSError) as error:
        sys.exit(f"error: {error}")
    print(f"Installed the console's libraries in {VENDOR}")


if __name__ == "__main__":
    main()
