"""Takes Linux's own calls from every Python process that has this folder in its PYTHONPATH.

Compiled libraries, such as gRPC, RocksDB and uvloop, still use them.
"""

import errno
import importlib
import os
import resource
import socket
import sys
import sysconfig

ATTRIBUTES = {
    os: "fdatasync O_PATH O_DIRECT O_TMPFILE eventfd memfd_create pidfd_open pipe2 posix_fadvise "
    "posix_fallocate sched_getaffinity sched_getscheduler sched_setscheduler SCHED_BATCH waitid",
    socket: "TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT SO_PEERCRED",
    resource: "RLIMIT_AS RUSAGE_THREAD prlimit",
}
C_FUNCTIONS = "prctl", "statx", "sync_file_range", "malloc_trim"
PATH_ARGUMENTS = {
    "open": 0,
    "os.listdir": 0,
    "os.scandir": 0,
    "socket.bind": 1,
    "socket.connect": 1,
}


def refuse(event, arguments):
    if event == "ctypes.dlsym" and arguments[1] in C_FUNCTIONS:
        raise AttributeError(arguments[1])
    path = arguments[PATH_ARGUMENTS[event]] if event in PATH_ARGUMENTS else None
    is_path = isinstance(path, str | bytes | os.PathLike)
    if is_path and f"{os.fsdecode(path)}/".startswith(("/proc/", "/sys/", "\0")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


# These would look for modules that only a Python for macOS has.
sysconfig.get_config_vars()
for name in "asyncio", "ctypes", "urllib.request", "uuid":
    importlib.import_module(name)

sys.platform = "darwin"
for module, names in ATTRIBUTES.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # On Linux it calls sched_getaffinity.
sys.addaudithook(refuse)
