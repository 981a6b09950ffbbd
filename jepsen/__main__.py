"""`python -m jepsen run --workload log --nemesis kill,partition --seconds 60`

Exit codes: 0 if the history is valid, 1 if it is invalid, 2 if the run or check was incomplete.
"""

from __future__ import annotations

import os
import signal
import sys
import traceback
from pathlib import Path

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # a node that is killed is no news here

import click

from jepsen import nemeses
from jepsen.cluster import NodeFailed
from jepsen.edn import write_edn
from jepsen.hosts import CannotRun
from jepsen.report import write_report
from jepsen.run import RunOptions, new_folder, run
from jepsen.suite import INVALID, SUITES, UNKNOWN, VALID, run_suite
from jepsen.variants.catching import VARIANTS, catch
from jepsen.verdict import check
from jepsen.workloads import KAFKA_WORKLOADS, WORKLOADS, workload_class
from jepsen.workloads.mirror import MirrorWorkload
from jepsen.workloads.workload import KAFKA, LIBRARY, STUBS, WorkloadOptions


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def cli() -> None:
    """Inject faults into a real cluster and check the clients' history."""


@cli.command("run")
@click.option(
    "--workload",
    default="log",
    show_default=True,
    help=f"Workloads that run at once, as NAME,… Names: {', '.join(WORKLOADS)}",
)
@click.option(
    "--nemesis", default="", help=f"Faults, as NAME[:TARGET],… Names: {', '.join(nemeses.names())}"
)
@click.option("--in-turn", is_flag=True, help="Inject one fault at a time, in rotation.")
@click.option("--nodes", type=click.IntRange(1, 9), default=5, show_default=True)
@click.option(
    "--workers",
    type=click.IntRange(1, 32),
    default=1,
    show_default=True,
    help="Worker processes per node.",
)
@click.option("--seconds", type=click.FloatRange(min=1), default=60.0, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option(
    "--client", type=click.Choice([LIBRARY, STUBS, KAFKA]), default=LIBRARY, show_default=True
)
@click.option(
    "--rate",
    type=click.FloatRange(min=1),
    default=1500.0,
    show_default=True,
    help="Operations per second across all clients.",
)
@click.option("--partitions", type=click.IntRange(1, 100), default=5, show_default=True)
@click.option("--replication-factor", type=click.IntRange(1, 7), default=3, show_default=True)
@click.option("--set", "settings", multiple=True, metavar="NAME=VALUE", help="A node setting.")
@click.option("--secure", is_flag=True, help="Require TLS, and run clients as a user with ACLs.")
@click.option("--tiered", is_flag=True, help="Offload the topics to a shared folder.")
@click.option("--encrypted", is_flag=True, help="Encrypt the nodes' data.")
@click.option("--keep-data", is_flag=True, help="Keep the nodes' data directories.")
@click.option("--variant", default="", help="Inject this bug; see `variants`.")
@click.option(
    "--folder", type=click.Path(path_type=Path), help="Output directory. [results/jepsen/…]"
)
def run_command(
    workload: str,
    nemesis: str,
    in_turn: bool,
    nodes: int,
    workers: int,
    seconds: float,
    seed: int,
    client: str,
    rate: float,
    partitions: int,
    replication_factor: int,
    settings: tuple[str, ...],
    secure: bool,
    tiered: bool,
    encrypted: bool,
    keep_data: bool,
    variant: str,
    folder: Path | None,
) -> int:
    """Run workloads with faults on a new cluster."""
    options = RunOptions(
        workloads=_workloads(workload, client, secure=secure, tiered=tiered),
        nemeses=[name for name in nemesis.split(",") if name],
        seconds=seconds,
        seed=seed,
        in_turn=in_turn,
        nodes=nodes,
        workers=workers,
        settings=dict(setting.split("=", 1) for setting in settings),
        workload_options=WorkloadOptions(
            client=client,
            rate=rate,
            partitions=partitions,
            replication_factor=replication_factor,
        ),
        secure=secure,
        tiered=tiered,
        encrypted=encrypted,
        keep_data=keep_data,
        variant=VARIANTS[variant] if variant else None,
    )
    folder = folder or new_folder(workload, options.nemeses, seed)
    folder.mkdir(parents=True, exist_ok=True)
    try:
        run(options, folder)
    except NodeFailed as error:
        judge(folder)
        print(f"invalid: {error}")
        return INVALID
    return judge(folder)


def _workloads(option: str, client: str, *, secure: bool, tiered: bool) -> list[str]:
    names = option.split(",")
    if not set(names) <= WORKLOADS.keys() or len(set(names)) < len(names):
        raise click.UsageError(f"--workload takes each of {', '.join(WORKLOADS)} at most once")
    if client == KAFKA and not all(workload_class(name, client).client for name in names):
        raise click.UsageError(f"{KAFKA} runs only {', '.join(KAFKA_WORKLOADS)}")
    if secure and any(workload_class(name, client).client == KAFKA for name in names):
        raise click.UsageError(f"--secure does not support {KAFKA}")
    has_two_sites = any(issubclass(WORKLOADS[name], MirrorWorkload) for name in names)
    if has_two_sites and (secure or tiered or len(names) > 1):
        raise click.UsageError(
            "a workload with two clusters runs alone, and without --secure or --tiered"
        )
    return names


@cli.command("suite")
@click.argument("name", type=click.Choice(list(SUITES)))
@click.argument("numbers", nargs=-1, type=click.IntRange(min=1), metavar="[NUMBER]…")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed of the first run.")
@click.option("--seconds", type=click.FloatRange(min=1), help="Override the duration of each run.")
def suite_command(name: str, numbers: tuple[int, ...], seed: int, seconds: float | None) -> int:
    """Run a suite, or only the runs with the given numbers."""
    if numbers and (last := len(SUITES[name][1])) < max(numbers):
        raise click.UsageError(f"the suite {name} has {last} runs")
    return run_suite(name, numbers, seed=seed, seconds=seconds)


@cli.command("variants")
@click.argument("names", nargs=-1, metavar="[NAME]…")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed of the first run.")
@click.option("--seconds", type=click.FloatRange(min=1), default=60.0, show_default=True)
def variants_command(names: tuple[str, ...], seed: int, seconds: float) -> int:
    """Verify that the checkers detect deliberately injected bugs."""
    return catch(names, seconds=seconds, seed=seed)


@cli.command("check")
@click.argument("folder", metavar="RUN", type=click.Path(exists=True, path_type=Path))
@click.option("--edn", is_flag=True, help="Also export the history for Jepsen's own checkers.")
def check_command(folder: Path, edn: bool) -> int:
    """Check the history of an existing run."""
    for path in write_edn(folder) if edn else ():
        print(path)
    return judge(folder)


@cli.command("report")
@click.argument("folder", metavar="RUN", type=click.Path(exists=True, path_type=Path))
def report_command(folder: Path) -> int:
    """Regenerate the HTML report of a checked run."""
    print(write_report(folder))
    return VALID


def judge(folder: Path) -> int:
    verdict = check(folder)
    print(f"{verdict}\n{write_report(folder)}", flush=True)
    return {"valid": VALID, "invalid": INVALID}.get(verdict.verdict, UNKNOWN)


def main() -> int:
    for number in (
        signal.SIGINT,
        signal.SIGTERM,
    ):  # shells let what runs behind them ignore the first
        signal.signal(number, signal.default_int_handler)
    try:
        return int(cli(standalone_mode=False) or 0)
    except click.ClickException as error:
        error.show()
    except CannotRun as error:
        print(f"cannot run: {error}", file=sys.stderr)
    except KeyboardInterrupt, click.Abort:
        print("interrupted", file=sys.stderr)
    except Exception:  # Python's own exit code would say that the cluster is wrong
        traceback.print_exc()
    return UNKNOWN


if __name__ == "__main__":
    sys.exit(main())
