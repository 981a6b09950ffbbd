"""The adapter of the Python library, with the transport that it uses in a forked child."""

import uvloop

from clients.conformance.python_adapter import serve
from quorumq import forking

if __name__ == "__main__":
    # A real child would outlive the process that the driver kills.
    forking._state.inherited_grpc = True
    uvloop.run(serve())
