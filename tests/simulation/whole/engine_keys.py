"""Lists the forms of keys that an encrypted engine may write. None has room for users' text.

Add a form only if it consists of numbers and fixed words. Any other page belongs in
`TEXT_PAGE_KINDS`.
"""

import re

_WORDS = b"""
    accounts compacted compaction complete consumers coordinator core dedup departed dropped ended
    entries expiry fence group groups head holes idempotence idle import log mirror mqtt open
    origins owners part pending positions presence producer producers queues redrives remote route
    rows serial series sessions settled staged time times totals transactions undecided writer
"""
_PART = rb"(%b|[0-9a-f]+)" % b"|".join(_WORDS.split())
_SEGMENT = rb"%b(/%b)*" % (_PART, _PART)
_NUMBER = rb"\0.{7}"  # The first byte tells a number from eight letters.
_PAGES = (
    rb"g",
    rb"[#bdkloswx\xfe]" + _NUMBER,
    rb"n." + _NUMBER,
    rb"d.{8}" + _NUMBER,
    rb"i%b([ekr]%b|s%b)?" % (_NUMBER, _NUMBER, _SEGMENT),
)
_KEYS = (
    rb"\xff{8}([kmntv]|[sv].{8})",
    rb".{8}[bdghilmsx]",
    rb".{8}([kr]|e.{4})" + _NUMBER,
    rb"\0{7}\x01c.{4}[a-z_]+/[0-9a-f]+",  # a block of one of the catalog's tables
    rb".{8}c.{4}" + _SEGMENT,
    rb".{8}p.{4}(%b)" % b"|".join(_PAGES),
)
_KEY = re.compile(b"|".join(_KEYS), re.DOTALL)


def watch(engine, violations):
    """Reports every other key under which the engine seals a value."""
    seal = engine.cipher.seal

    def checked_seal(key, value):
        if not _KEY.fullmatch(key):
            violations.append(("text in a key of an encrypted engine", repr(key)))
        return seal(key, value)

    engine.cipher.seal = checked_seal
