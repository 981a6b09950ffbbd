"""`python -m node.config` prints the table of settings."""

from node.base.config import SETTINGS, table

__all__ = ["SETTINGS"]

if __name__ == "__main__":
    print(table(), end="")
