"""Shows the progress of the demo, as live bars on a terminal and as plain lines elsewhere."""

from __future__ import annotations

from rich.console import Console
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.table import Table

from node.cli.demo.results import Row

_TERMINAL_EVERY_S = 0.2
_PLAIN_EVERY_S = 2.0
_CHECKS = {None: "", True: "[green]ok[/]", False: "[red]WRONG[/]"}


class Display:
    """Shows the progress. Its owner calls `show` every `every_s` seconds."""

    def __init__(self, console: Console, total: int) -> None:
        self._console = console
        self._total = total
        self._is_terminal = console.is_terminal
        self.every_s = _TERMINAL_EVERY_S if self._is_terminal else _PLAIN_EVERY_S
        self._progress = Progress(
            TextColumn("{task.description:<12}"),
            BarColumn(40),
            MofNCompleteColumn(),
            TextColumn("{task.fields[note]}"),
            console=console,
        )
        self._bars = {
            name: self._progress.add_task(name, total=total, note="")
            for name in ("published", "stream read", "queue done")
        }
        self._live = Live(self._progress, console=console, refresh_per_second=8)

    def __enter__(self) -> Display:
        if self._is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_error: object) -> None:
        if self._is_terminal:
            self._live.stop()

    def say(self, text: str) -> None:
        self._console.print(text, highlight=False, soft_wrap=True)

    def show(self, published: int, read: int, processed: int, rate: float, phase: str) -> None:
        """`read` counts the stream's records, and `processed` those of the queue."""
        if not self._is_terminal:
            self.say(
                f"  published {published:,} of {self._total:,}"
                f"  stream read {read:,}  queue done {processed:,}"
                f"  {rate:,.0f} records/s  {phase}"
            )
            return
        update = self._progress.update
        update(self._bars["published"], completed=published, note=f"{rate:,.0f} records/s")
        update(self._bars["stream read"], completed=read)
        update(self._bars["queue done"], completed=processed, note=phase)


def result_table(sections: list[list[Row]]) -> Table:
    table = Table(title="quorumq demo", show_header=False)
    table.add_column("what")
    table.add_column("value", justify="right")
    table.add_column("check")
    for rows in sections:
        for what, value, good in rows:
            table.add_row(what, value, _CHECKS[good])
        table.add_section()
    return table
