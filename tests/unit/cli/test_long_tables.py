"""A table with thousands of rows is printed without rich, in the same layout."""

from node.cli.framework.output import table


def test_a_long_table_looks_like_a_short_one(capsys):
    def lines(count):
        table([["worker", "1,000"], ["w", "7"]] * count, ["name", "held"])
        return [line.rstrip() for line in capsys.readouterr().out.splitlines() if line.strip()]

    long = lines(2_500)
    assert (long[:4], len(long)) == (lines(1), 5_002)
