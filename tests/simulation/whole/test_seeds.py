"""Runs a few seeds of the whole-broker simulation."""

import pytest

from tests.simulation.whole.run import CONSUMER_COUNTS, run_seed
from tests.tiers import tiered

SEEDS_PER_TEST = 2


@pytest.mark.parametrize("seeds", tiered(range(0, 40, SEEDS_PER_TEST), quick=0, longer=1))
def test_every_record_is_accounted_for_and_every_delivery_keeps_the_rules(seeds, monkeypatch):
    reports = [run_seed(seed) for seed in range(seeds, seeds + SEEDS_PER_TEST)]
    if not any(report.facts["outcome: settled"] for report in reports):
        # A seed may draw no consumer, or keep its only node down for most of the traffic.
        monkeypatch.setitem(CONSUMER_COUNTS, "work", [3])
        reports.append(run_seed(seeds))
    assert "".join(report.failure() for report in reports) == ""
    assert sum(report.facts["outcome: settled"] for report in reports) > 0


@pytest.mark.parametrize("first", range(0, 40, 2))
@pytest.mark.exhaustive
def test_reused_names_lose_and_inherit_nothing(first):
    reports = [run_seed(seed, "reused_names") for seed in (first, first + 1)]
    assert "".join(report.failure() for report in reports) == ""
    assert sum(report.facts["redis name deleted"] for report in reports) > 0


@pytest.mark.parametrize("seed", tiered(range(2, 22), quick=3))
@pytest.mark.longer
def test_a_restore_has_every_job_that_workers_forwarded_during_the_backup(seed):
    report = run_seed(seed, "backups")
    assert report.failure() == ""
    assert report.facts["job forwarded"] > 0
    assert report.facts["after a restore: forwarded jobs checked"] or not report.facts["backups"]


@pytest.mark.parametrize("seed", tiered(range(20)))
@pytest.mark.longer
def test_a_standby_takes_over_and_fails_back(seed):
    report = run_seed(seed, "mirrors")
    assert report.failure() == ""
    assert report.facts["mirror: failbacks"] + report.facts["mirror: forced during a copy"] == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("seeds", [[0], *(range(n, n + 4) for n in range(1, 21, 4))])
def test_mirrors_of_other_brokers_copy_everything(seeds):
    reports = [run_seed(seed, "moving_in") for seed in seeds]
    assert "".join(report.failure() for report in reports) == ""
    for kind in ("Kafka group offsets", "Redis pending entries", "drained messages"):
        assert sum(report.facts[f"moving in: {kind} compared"] for report in reports) > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_wide_and_single_messages_are_stored_once_and_in_order(seed):
    report = run_seed(seed, "fan_out")
    assert report.failure() == ""
    assert report.facts["fan-out: grouped copies"] > 0 or report.facts["rolling upgrade"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_the_subscribers_of_an_sns_topic_get_each_message_once_and_in_order(seed):
    report = run_seed(seed, "sns")
    assert report.failure() == ""
    for fact in ("SNS: copies compared", "SNS: redriven copies"):
        assert report.facts[fact] > 0 or report.facts["rolling upgrade"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_a_queue_obeys_its_pauses_and_its_rate_limit(seed):
    report = run_seed(seed, "pauses")
    assert report.failure() == ""
    is_disturbed = report.facts["rolling upgrade"] or any("fault" in one for one in report.facts)
    assert report.facts["queue paused"] > 0 or is_disturbed


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_a_stream_skips_only_the_records_that_it_is_told_to(seed):
    assert run_seed(seed, "stream_failures").failure() == ""


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_a_jms_reply_reaches_only_its_requester_and_its_queue_ends(seed):
    report = run_seed(seed, "jms_requests")
    assert report.failure() == ""
    assert report.facts["JMS reply received"] > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(40))
def test_the_messages_of_a_deployment_end_where_its_configuration_permits(seed):
    report = run_seed(seed, "deployments")
    assert report.failure() == ""
    assert report.facts["deployment: messages judged"] > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(2, 22))
def test_one_remedy_restores_a_cluster_whose_disks_are_full(seed):
    report = run_seed(seed, "backlogs")
    assert report.failure() == ""
    assert report.facts["backlog: returning to health"] == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(30))
def test_bystanders_notice_nothing_of_an_ordinary_day(seed):
    report = run_seed(seed, "ordinary_day")
    assert report.failure() == ""
    assert report.facts["planned restart"] > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_the_other_nodes_carry_on_beside_a_sick_disk(seed):
    report = run_seed(seed, "sick_disks")
    assert report.failure() == ""
    assert any(fact.startswith("sick disk") for fact in report.facts)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(10))
def test_every_protocol_makes_progress_on_equally_slow_disks(seed):
    report = run_seed(seed, "slow_disks")
    assert report.failure() == ""
    assert report.facts["slow disks: progress checked"] > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_nodes_that_lead_last_end_with_nothing_that_others_could_lead(seed):
    report = run_seed(seed, "leading_last")
    assert report.failure() == ""
    assert report.facts["node that leads last"] > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_transactions_within_a_shared_group_are_whole(seed):
    report = run_seed(seed, "amqp_transactions")
    assert report.failure() == ""
    if report.facts["relay: transactions checked"]:
        assert report.facts["atomic entry applied"] > 0 or report.facts["rolling upgrade"]


@pytest.mark.exhaustive
def test_a_seed_repeats_exactly():
    assert run_seed(1) == run_seed(1)


@pytest.mark.parametrize("seed", tiered(range(20), quick=0))
def test_mqtt_devices_miss_nothing(seed):
    report = run_seed(seed, "mqtt")
    assert report.failure() == ""
    assert report.facts["mqtt-deliver: ok"] > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_messages_cross_an_mqtt_mapping_once_and_in_order(seed):
    report = run_seed(seed, "mqtt_mappings")
    assert report.failure() == ""
    assert report.facts["mqtt: mapped out"] > 0
