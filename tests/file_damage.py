"""Seeded damage to the files of a data directory."""

import os

KINDS = {
    "table": "engine/*.sst",
    "blob": "engine/*.blob",
    "wal": "engine/*.log",
    "manifest": "engine/MANIFEST-*",
    "current": "engine/CURRENT",
    "options": "engine/OPTIONS-*",
    "config": "engine/rocksdict-config.json",
    "mark": "durable.mark",
    "identity": "identity.json",
}


def flip(path, random):
    content = bytearray(path.read_bytes())
    content[random.randrange(len(content))] ^= 1 << random.randrange(8)
    path.write_bytes(content)


def overwrite(path, random):
    """Destroys one sector."""
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(at := random.randrange(size) & ~511)
        file.write(random.randbytes(min(512, size - at)))


def truncate(path, random):
    os.truncate(path, random.randrange(path.stat().st_size))


def delete(path, random):
    path.unlink()


FAULTS = {fault.__name__: fault for fault in (flip, overwrite, truncate, delete)}


def choose(directory, kind, random):
    """Returns a file of this kind that is not empty."""
    return random.choice([one for one in sorted(directory.glob(KINDS[kind])) if one.stat().st_size])
