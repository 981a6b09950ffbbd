"""Reads the tables of the manual's page on round trips."""

from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/reference/round-trips.md"


def published(heading="Protocol"):
    """Returns the figures of each row in the page's table whose first column has this heading."""
    table = next(part for part in PAGE.read_text().split("\n\n") if part.startswith(f"| {heading}"))
    rows = [line.strip("|").split("|") for line in table.splitlines()]
    return {name.strip(): list(map(float, figures)) for name, *figures in rows[2:]}
