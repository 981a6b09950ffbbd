"""`python -m node.cli.demo` runs the guided demonstration."""

import sys

from node.cli.demo.run import main

if __name__ == "__main__":
    sys.exit(main())
