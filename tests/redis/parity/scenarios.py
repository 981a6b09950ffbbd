"""Situations that random sequences reach rarely or never. Each line is one pipeline."""

_MAX = 2**64 - 1
_THREE_PENDING = """
    XADD s 1 a 1; XADD s 2 a 2; XADD s 3 a 3; XGROUP CREATE s g 0
    XREADGROUP GROUP g ann STREAMS s >"""

SCENARIOS = {
    "empty lists and nulls": """
        XRANGE s - +; XREAD STREAMS s 0; XLEN s; XDEL s 1; XTRIM s MAXLEN 0; XACK s g 1
        XGROUP CREATE s g $; XINFO STREAM s; XINFO GROUPS s; XPENDING s g; XSETID s 1
        XGROUP CREATE s g $ MKSTREAM
        XRANGE s - +; XRANGE s - + COUNT 0; XREAD STREAMS s +; XPENDING s g; XPENDING s g - + 9
        XREADGROUP GROUP g ann STREAMS s >; XREADGROUP GROUP g ann STREAMS s 0
        XCLAIM s g bob 0 1; XAUTOCLAIM s g cy 0 0; XINFO CONSUMERS s g
        XINFO STREAM s; XINFO STREAM s FULL; XINFO GROUPS s
    """,
    "range ends": f"""{_THREE_PENDING}
        XRANGE s 1 3; XRANGE s (1-0 (3-0; XRANGE s (1 (3; XREVRANGE s (3-0 (1-0; XRANGE s 3 1
        XPENDING s g 1 3 9; XPENDING s g 1-0 3-0 9; XPENDING s g (1-0 (3-0 9; XPENDING s g 2 2 9
        XRANGE s - (0-0; XRANGE s ({_MAX}-{_MAX} +; XRANGE s (- +; XRANGE s + -
    """,
    "idle times and delivery counts": f"""{_THREE_PENDING}
        XCLAIM s g ann 0 1 2 IDLE 7200000 JUSTID; XPENDING s g IDLE 3600000 - + 9
        XCLAIM s g bob 3600000 1 3; XCLAIM s g cy 3600000 1; XPENDING s g - + 9
        XREADGROUP GROUP g ann COUNT 1 STREAMS s 0; XPENDING s g - + 9; XINFO CONSUMERS s g
        XCLAIM s g ann 0 3 TIME 1000; XAUTOCLAIM s g bob 3600000 0 JUSTID; XPENDING s g - + 9
    """,
    "removed entries stay pending": f"""{_THREE_PENDING}
        XDEL s 2; XTRIM s MINID 2; XPENDING s g; XREADGROUP GROUP g ann STREAMS s 0
        XINFO STREAM s FULL; XCLAIM s g bob 0 1; XAUTOCLAIM s g bob 0 0; XPENDING s g
    """,
    "moving a group keeps its pending entries": f"""{_THREE_PENDING}
        XACK s g 2; XGROUP SETID s g 0; XPENDING s g - + 9; XINFO GROUPS s
        XREADGROUP GROUP g bob COUNT 2 STREAMS s >; XPENDING s g - + 9
        XGROUP SETID s g 9; XADD s 5 a 5; XADD s 10 a 10; XREADGROUP GROUP g bob STREAMS s >
    """,
    "the greatest ids": f"""
        XADD s 0-0 a 1; XADD s 0-* a 1; XADD s {_MAX - 1}-{_MAX} a 1; XADD s {_MAX - 1}-* a 1
        XADD s * a 1; XADD s {_MAX + 1} a 1; XADD s {_MAX}-{_MAX} a 1; XADD s * a 1
        XRANGE s - +; XREAD STREAMS s {_MAX}-{_MAX}; XGROUP CREATE s g $; XINFO GROUPS s
    """,
    "a deleted stream starts again": f"""{_THREE_PENDING}
        DEL s s other; EXISTS s; TYPE s; XPENDING s g; KEYS *; DBSIZE
        XADD s 1 b 1; XRANGE s - +; XINFO STREAM s FULL
        XGROUP CREATE s g 0; XPENDING s g; XREADGROUP GROUP g ann STREAMS s >
    """,
    "keys": """
        XADD a:b/c 1 a 1; XADD 'two words' 1 a 1; XADD ü 1 a 1; XADD '' 1 a 1; XADD x#0 1 a 1
        KEYS a:*; KEYS two?w[a-p]rds; KEYS ü; KEYS x*; EXISTS '' ü ü none; DBSIZE; XLEN x
        SCAN 0 MATCH a:* COUNT 100; SCAN 0 TYPE hash COUNT 100; SCAN x; TTL ü; TTL none
        UNLINK ü; FLUSHDB; DBSIZE
    """,
    "deadlines": """
        EXPIRE s 9; PERSIST s; TTL s; PEXPIRETIME s; XADD s 1 a 1; TTL s; EXPIRETIME s; PERSIST s
        EXPIRE s 900 XX; EXPIRE s 900 GT; EXPIRE s 900 LT; EXPIRE s 900 NX; EXPIRE s 999 gt xx
        PEXPIREAT s 9000000000600; EXPIRETIME s; PEXPIRETIME s; PEXPIREAT s 9000000000600 GT
        EXPIREAT s 9000000001 LT; EXPIREAT s 9000000000 LT; XADD s 2 a 2; EXPIRETIME s
        EXPIRE s 0 GT; PERSIST s; PERSIST s; PTTL s; PEXPIREAT s 9223372036854775807; PEXPIRETIME s
        EXPIRE s; EXPIRE s x; EXPIRE s x y; EXPIRE s 1 NX XX; EXPIRE s 1 GT LT; EXPIRE s 1.5
        EXPIRE s 9223372036854775; PEXPIRE s 9223372036854775807; EXPIREAT s -9223372036854776
        XGROUP CREATE s g 0; EXPIRE s -1; KEYS *; EXISTS s; XPENDING s g; XADD s 1 b 1; TTL s
        EXPIREAT s 5; DBSIZE; DEL s; XGROUP CREATE s g 0 MKSTREAM; XLEN s; PEXPIRE s 0; TYPE s
    """,
    "renaming": f"""{_THREE_PENDING}
        EXPIREAT s 9000000000; XADD t 9 b 1; RENAME u t; RENAMENX u t; RENAME u u; RENAME s
        RENAME s s; RENAMENX s s; RENAMENX s t; RENAME s t; KEYS *; EXPIRETIME t; XPENDING t g
        XADD t 4 a 4; XADD s 1 c 1; XREADGROUP GROUP g ann STREAMS t 0; XINFO STREAM t FULL
        RENAME s t; TTL t; XINFO GROUPS t; RENAMENX t u; XRANGE u - +; XLEN t
        MULTI; XADD u 2 c 2; RENAME u v; XADD u 1 d 1; EXPIRE v 0; RENAME v u; XLEN u; EXEC
    """,
    "deadlines in transactions": """
        MULTI; EXPIRE s 900; XADD s 1 a 1; TTL s; EXEC
        MULTI; XADD s 2 a 2; EXPIRE s 900 NX; XADD s 2 a 2; EXPIRE s 900 NX; EXPIRE s x; EXEC
        MULTI; XADD t 1 a 1; EXPIREAT t 9000000000; PERSIST s; EXPIRE u 9; EXEC; TTL s; EXPIRETIME t
        MULTI; XADD s 3 a 3; XLEN s; EXPIRE s 0; PERSIST s; XADD s 1 b 1; XRANGE s - +; TTL s; EXEC
        MULTI; EXPIRE s 0; EXPIRE t 0; EXEC; KEYS *
    """,
    "transactions": f"""{_THREE_PENDING}
        EXEC; DISCARD; MULTI; MULTI; EXEC
        MULTI; XADD s 4 a 4; XLEN; EXEC; XLEN s
        MULTI; XADD s 4 a 4; NOSUCH x; EXEC; XLEN s
        MULTI; XADD s 4 a 4; XADD s 4 a 4; XADD t 1 a 1; XACK s g 1 2; XACK s g 2 3; XLEN s; EXEC
        MULTI; XREAD BLOCK 0 STREAMS s $; XREADGROUP GROUP g ann BLOCK 0 STREAMS s >; EXEC
        MULTI; XACK s g 4; XDEL s 4; XADD s MAXLEN 1 5 a 5; XRANGE s - +; EXEC
    """,
    "connection commands": """
        PING; PING hello; PING a b; ECHO ''; SELECT 0; SELECT x; SELECT -1; HELLO 4; HELLO x
        CLIENT GETNAME; CLIENT SETNAME 'a b'; CLIENT SETNAME ann; CLIENT GETNAME
        CLIENT SETINFO LIB-NAME x; CLIENT NOSUCH; NOSUCH; NOSUCH a b; CONFIG GET nosuch
        XGROUP; XGROUP NOSUCH s; XINFO NOSUCH s; XINFO STREAM; XGROUP CREATE s; XADD s * a
    """,
}

_READ, _READ_GROUP = "XREAD BLOCK 0 STREAMS s", "XREADGROUP GROUP g ann BLOCK 0 STREAMS s >"
# Each pair has a read that blocks on a stream with the entry 1-0, and what another client does.
WAKINGS = [
    (f"{_READ} $", "MULTI; XADD s 2 a 2; XADD s 3 a 3; EXEC"),
    (f"{_READ} 5", "XADD s 2 a 2; XADD s 6 a 6"),
    (f"{_READ} new $ $", "XADD new 1 a 1"),
    (f"{_READ} $", "DEL s; XADD s 2 a 2"),
    (_READ_GROUP, "XADD s 2 a 2"),
    (_READ_GROUP, "XGROUP DESTROY s g"),
    (_READ_GROUP, "DEL s"),
    (_READ_GROUP, "RENAME s t"),
    (f"{_READ} new $ 0", "RENAME s new"),
]
