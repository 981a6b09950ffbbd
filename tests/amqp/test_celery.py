"""Runs Celery's prefork workers on other nodes than the application that sends the tasks."""

from __future__ import annotations

import time

import pytest
from kombu import pools
from kombu.exceptions import OperationalError

from tests.amqp.celery_tasks import create_app
from tests.amqp.celery_workers import celery_worker
from tests.kafka.waiting import PATIENCE_S, until

CONFIRMS = {"broker_transport_options": {"confirm_publish": True}}


@pytest.fixture(autouse=True)
def new_pools() -> None:
    """Kombu shares a pool between applications whose first URL is the same."""
    pools.reset()


def check_tasks(app) -> None:
    add, earliest = app.tasks["add"], time.time() + 2
    delayed, retried = app.tasks["now"].apply_async(countdown=2), app.tasks["flaky"].delay()
    results = [add.delay(number, 1) for number in range(30)]
    results.append((add.s(1, 2) | add.s(10)).delay())
    assert [result.get(PATIENCE_S) for result in results] == [*range(1, 31), 13]
    assert retried.get(PATIENCE_S) == 2
    assert delayed.get(PATIENCE_S) >= earliest
    with pytest.raises(TypeError):
        add.delay(1, "text").get(PATIENCE_S)


async def test_two_workers_run_tasks_and_answer_inspect(urls, tmp_path) -> None:
    with (
        celery_worker(tmp_path, "one@test", broker_url=urls[1]) as one,
        celery_worker(tmp_path, "two@test", broker_url=urls[2]) as two,
        create_app({"broker_url": urls[0]}) as app,
    ):
        for worker in (one, two):
            await worker.logged(" ready.")
        check_tasks(app)
        inspect = app.control.inspect(timeout=PATIENCE_S, limit=2)
        assert inspect.ping() == {"one@test": {"ok": "pong"}, "two@test": {"ok": "pong"}}
        assert all(stats["total"] for stats in inspect.stats().values())

        # Waiting tasks stay unacknowledged, and here they outnumber the initial prefetch.
        for _ in range(40):
            app.tasks["now"].apply_async(countdown=3600)
        assert app.tasks["add"].delay(1, 1).get(PATIENCE_S) == 2
        until(lambda: sum(map(len, inspect.scheduled().values())) == 40)

        app.control.shutdown()
        assert [worker.process.wait(PATIENCE_S) for worker in (one, two)] == [0, 0]
        with app.connection_for_write() as connection:
            assert connection.default_channel.queue_delete("celery") == 40


async def test_a_late_acknowledged_task_survives_its_worker(urls, name, tmp_path) -> None:
    marker, queue = tmp_path / "started", {"task_default_queue": name}
    with create_app({"broker_url": urls[0], **queue}) as app:
        result = app.tasks["hang_once"].delay(str(marker))
        with celery_worker(tmp_path, f"killed@{name}", broker_url=urls[1], **queue):
            until(marker.exists)
        with celery_worker(tmp_path, f"heir@{name}", broker_url=urls[2], **queue):
            assert result.get(PATIENCE_S) is True


@pytest.mark.exhaustive
async def test_quorum_queues_delay_tasks_in_the_broker(urls, channels, name, tmp_path) -> None:
    settings = {
        "task_default_queue": name,
        "task_default_queue_type": "quorum",
        "task_default_exchange_type": "topic",
        **CONFIRMS,
    }
    with (
        celery_worker(tmp_path, f"quorum@{name}", broker_url=urls[1], **settings) as worker,
        create_app({"broker_url": urls[0], **settings}) as app,
    ):
        await worker.logged(" ready.")
        check_tasks(app)
        app.tasks["now"].apply_async(countdown=2**20 + 100)
        waiting = channels[2].queue_declare("celery_delayed_20", passive=True)
        assert waiting.method.message_count == 1


async def test_no_confirmed_task_is_lost_when_a_node_is_killed(cluster, urls, name, tmp_path):
    settings = {"broker_url": ";".join(urls), "task_default_queue": name, **CONFIRMS}
    done, confirmed = tmp_path / "done", set()
    done.mkdir()
    with (
        celery_worker(tmp_path, f"failover@{name}", **settings) as worker,
        create_app(settings) as app,
    ):
        await worker.logged(" ready.")
        for number in range(200):
            if number == 100:
                cluster.kill(1)  # Both the worker and the application are connected to it.
            try:
                app.tasks["touch"].delay(str(done / str(number)))
            except OperationalError:
                continue  # The application knows that this task may not have been stored.
            confirmed.add(str(number))
        assert {"0", "99", "199"} <= confirmed
        until(lambda: confirmed - {path.name for path in done.iterdir()}, lambda lost: not lost)
        until(lambda: app.control.ping([f"failover@{name}"]))
