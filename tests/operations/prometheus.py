"""Runs a real Prometheus with deploy/prometheus.yml, which scrapes local clusters."""

import contextlib
import json
import math
import shutil
import subprocess

import aiohttp
import yaml

from node.local_node import free_ports
from tests.integration.watching import until_none
from tests.operations.programs import conda_program
from tests.tidy.source import ROOT

ALERTS = ROOT / "deploy/alerts.yml"
RULES = {rule["alert"]: rule for rule in yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]}
INTERVAL_S = 2


class Prometheus:
    def __init__(self, session, targets_file):
        self._session = session
        self._targets_file = targets_file
        self.instances = set()

    def scrape(self, *clusters):
        """Makes the present nodes the only targets. Each cluster has its own job."""
        groups = []
        for number, cluster in enumerate(clusters):
            labels = {"job": f"quorumq-{number}"} if number else {}
            labels["__scheme__"] = "https" if cluster.secure else "http"
            targets = [node.metrics_endpoint for node in cluster.nodes.values()]
            groups.append({"targets": targets, "labels": labels})
        self.instances = {target for group in groups for target in group["targets"]}
        written = self._targets_file.with_suffix(".new")
        written.write_text(json.dumps(groups))
        written.rename(self._targets_file)

    async def get(self, path, **parameters):
        async with self._session.get(f"/api/v1/{path}", params=parameters) as response:
            assert response.status == 200, await response.text()
            return (await response.json())["data"]

    async def query(self, expression):
        """Returns the labels and value of each series that has a finite value."""
        data = await self.get("query", query=expression)
        series = [(found["metric"], float(found["value"][1])) for found in data["result"]]
        return [(labels, value) for labels, value in series if math.isfinite(value)]


def _configure(folder, cluster, rules):
    config = yaml.safe_load((ROOT / "deploy/prometheus.yml").read_text())
    config["global"] = dict.fromkeys(("scrape_interval", "evaluation_interval"), f"{INTERVAL_S}s")
    (job,) = config["scrape_configs"]
    if cluster.tls.ca_file.exists():
        job["tls_config"]["ca_file"] = str(cluster.tls.ca_file)
        shutil.copy(cluster.tls.root_token_file, folder / job["authorization"]["credentials_file"])
    else:
        del job["tls_config"], job["authorization"]
    del job["static_configs"]
    job["file_sd_configs"] = [{"files": ["targets.json"], "refresh_interval": "5s"}]
    (folder / "prometheus.yml").write_text(yaml.dump(config))
    (folder / ALERTS.name).write_text(json.dumps({"groups": [{"name": "quorumq", "rules": rules}]}))


@contextlib.asynccontextmanager
async def scraping(cluster, folder, rules=None):
    """Yields a Prometheus that evaluates `rules`, or those of deploy/alerts.yml."""
    _configure(folder, cluster, rules or list(RULES.values()))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    program = conda_program("prometheus", "2.34.0", "prometheus")
    command = [program, f"--web.listen-address={address}", "--log.level=warn"]

    async def startup_error():
        assert process.poll() is None
        try:
            async with session.get("/-/ready", raise_for_status=True):
                return None
        except aiohttp.ClientError as error:
            return error

    async with aiohttp.ClientSession(f"http://{address}") as session:
        prometheus = Prometheus(session, folder / "targets.json")
        prometheus.scrape(cluster)
        with subprocess.Popen(command, cwd=folder) as process:
            try:
                await until_none(startup_error)
                yield prometheus
            finally:
                process.kill()
