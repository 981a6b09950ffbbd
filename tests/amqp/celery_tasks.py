"""Defines a Celery application. As a program, it runs a prefork worker."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from celery import Celery


def create_app(settings: dict[str, Any]) -> Celery:
    app = Celery("tasks", backend="rpc://", set_as_current=False)
    app.conf.update(settings)

    @app.task(name="add", shared=False)
    def add(first: int, second: int) -> int:
        return first + second

    @app.task(name="now", shared=False)
    def now() -> float:
        return time.time()

    @app.task(name="flaky", bind=True, shared=False)
    def flaky(task) -> int:
        if task.request.retries < 2:
            raise task.retry(countdown=1)
        return task.request.retries

    @app.task(name="hang_once", bind=True, acks_late=True, shared=False)
    def hang_once(task, marker: str) -> bool:
        if not Path(marker).exists():
            Path(marker).touch()
            time.sleep(600)
        return task.request.delivery_info["redelivered"]

    @app.task(name="touch", acks_late=True, ignore_result=True, shared=False)
    def touch(path: str) -> None:
        time.sleep(0.02)  # This keeps a backlog in the queue and in the worker.
        Path(path).touch()

    return app


if __name__ == "__main__":
    options = ["--pool=prefork", "--concurrency=2", "--loglevel=INFO", f"--hostname={sys.argv[1]}"]
    create_app(json.loads(os.environ["TEST_CELERY_SETTINGS"])).worker_main(["worker", *options])
