"""A Celery worker runs tasks over its SQS transport."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.sqs.celery_tasks import create_app
from tests.sqs.nodes import FOLDER, access_key, counts, eventually, sqs_clients


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_a_worker_runs_tasks_sent_to_another_node(cluster, nodes, name, suffix, tmp_path) -> None:
    run_tasks(cluster, nodes, name + suffix, tmp_path)


@pytest.mark.exhaustive
async def test_a_worker_uses_tls_and_an_access_key(secure_cluster, name, monkeypatch, tmp_path):
    key = await access_key(secure_cluster, name, "admin", f"default/{name}")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key[0])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key[1])
    monkeypatch.setenv("AWS_CA_BUNDLE", str(secure_cluster.client_options["ca_file"]))
    run_tasks(secure_cluster, sqs_clients(secure_cluster, key=key), name, tmp_path)


def run_tasks(cluster, nodes, queue, tmp_path) -> None:
    command = [
        sys.executable,
        FOLDER / "celery_tasks.py",
        cluster.nodes[2].sqs_url,
        queue,
        tmp_path,
    ]
    with (
        subprocess.Popen(command) as worker,
        create_app(cluster.nodes[1].sqs_url, queue, tmp_path) as app,
    ):
        try:
            add = app.tasks["add"]
            results = [add.delay(number, 1) for number in range(12)]
            results += [(add.s(1, 2) | add.s(10)).delay(), app.tasks["flaky"].delay()]
            values = [result.get(timeout=60, interval=0.05) for result in results]
            assert values == [*range(1, 13), 13, 1]
            url = nodes[2].get_queue_url(QueueName=queue)["QueueUrl"]
            eventually(lambda: counts(nodes[2], url), (0, 0, 0))
        finally:
            worker.terminate()
    assert worker.returncode == 0
