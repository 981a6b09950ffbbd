"""Runs trivial stages in a scratch repository, and checks the plan of the real ones."""

import signal
import subprocess

import click
import pytest

from tests.stages.plan import ROOT, all_stages
from tests.stages.runner import Runner, Stage

pytestmark = pytest.mark.longer


def commit(checkout):
    git = ["git", "-C", checkout, "-c", "user.name=a", "-c", "user.email=a@example.com"]
    subprocess.run([*git, "commit", "-qam.", "--allow-empty", "--no-gpg-sign"], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:8]


@pytest.fixture
def checkout(tmp_path):
    subprocess.run("git init -q; touch code; git add code", shell=True, cwd=tmp_path, check=True)
    commit(tmp_path)
    return tmp_path


def stage(name, script="true"):
    return Stage(name, [["sh", "-c", f"echo {name} >> started"], ["sh", "-c", script]])


def started(checkout):
    return (checkout / "started").read_text().split()


def test_a_run_resumes_at_the_interrupted_stage(checkout):
    interrupting = stage("b", "kill -USR1 $PPID; exec sleep 5")
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            Runner(checkout).run([stage("a"), interrupting, stage("c")])
    finally:
        signal.signal(signal.SIGUSR1, previous)
    stages = [stage("a"), stage("b"), stage("c")]
    assert not Runner(checkout).summarize(stages)
    Runner(checkout).run(stages)
    assert started(checkout) == ["a", "b", "b", "c"]
    assert Runner(checkout).summarize(stages)


def test_a_failure_is_repeated_only_on_request_and_stays_in_the_summary(checkout, capsys):
    head = commit(checkout)
    runner = Runner(checkout)
    runner.run([stage("a", "false"), stage("a/b")])
    stages = [stage("a"), stage("a/b")]
    runner.run(stages)
    assert not runner.summarize(stages)
    runner.run(stages, repeats_failed=True)
    assert runner.summarize(stages)
    assert started(checkout) == ["a", "a/b", "a"]
    assert f"| a | {head} | passed after failing on {head} |" in capsys.readouterr().out


def test_results_of_the_candidate_count_after_a_fix_only_on_request(checkout, capsys):
    candidate = commit(checkout)
    Runner(checkout).run([stage("a"), stage("b", "false")])
    fix = commit(checkout)
    stages = [stage("a"), stage("b")]
    Runner(checkout, candidate).run(stages)
    assert not Runner(checkout).summarize(stages)
    assert Runner(checkout, candidate).summarize(stages)
    summary = capsys.readouterr().out
    assert f"| a | {candidate} | passed |" in summary
    assert f"| b | {fix} | passed after failing on {candidate} |" in summary
    Runner(checkout).run([stage("a", "false")])
    assert not Runner(checkout, candidate).summarize(stages)


def test_a_changed_checkout_gets_no_result(checkout):
    stages = [stage("a", "echo edit > code")]
    for _ in range(2):
        with pytest.raises(click.ClickException, match="files differ"):
            Runner(checkout).run(stages)
    assert started(checkout) == ["a"]
    assert not Runner(checkout).summarize(stages)


def test_every_test_file_is_in_one_stage():
    stages = list(all_stages())
    tracked = subprocess.check_output(["git", "ls-files", "tests"], cwd=ROOT, text=True).split()
    tests = [path for path in tracked if "/test_" in path and path.endswith(".py")]
    assert sorted(path for one in stages for path in one.files) == sorted(tests)
    assert len({one.name for one in stages}) == len(stages)
    assert [one.name for one in stages if one.matches("tests/unit/test_stages.py")] == ["unit"]
    assert not any("amqp10" in one.name for one in stages if one.matches("amqp"))
