"""Lists the client programs. Each takes a mode, the nodes as HOST:PORT,... and a unique name.

In the mode `checks`, a program prints the name of each check that has passed. To save launches,
those of Vert.x and Spring lack this mode, and make their checks in the other.

In the mode `failover`, it connects to the first node and sends the bodies 0 to 19 to the existing
queue of that name. It prints `ready` and reads a line, before which that node is killed. It then
sends 20 to 39, and receives, accepts and prints bodies until it has seen 40 different ones.
"""

import sys
from pathlib import Path

from tests.kafka.java_tools import JAVA

_FOLDER = Path(__file__).parent
JAVA_PROGRAM = (*JAVA, "-cp", f"{_FOLDER}/build/classes:{_FOLDER}/build/jars/*")
PYTHON = ("env", f"PYTHONPATH={_FOLDER}/build/python", sys.executable)

PROGRAMS = {
    "java": (*JAVA_PROGRAM, "RabbitChecks"),
    "jms": (*JAVA_PROGRAM, "JmsChecks"),
    "vertx": (*JAVA_PROGRAM, "VertxChecks"),
    "spring": (*JAVA_PROGRAM, "SpringChecks"),
    "go": (_FOLDER / "build/go-client",),
    "python": (*PYTHON, _FOLDER / "python/rabbit_checks.py"),
    "proton": (*PYTHON, _FOLDER / "python/proton_checks.py"),
    "rhea": ("node", _FOLDER / "javascript/checks.js"),
}
