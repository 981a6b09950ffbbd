"""Renders what the chart offers to parent charts, load balancers, cert-manager and Prometheus."""

import asyncio
import shutil
import subprocess
from base64 import b64decode
from pathlib import Path

import pytest
import yaml

from node.base import config
from node.base.config.open_ports import check_open_ports
from node.base.tls.directory import TlsDirectory
from tests.operations.test_deployment import CHART, helm_offline, succeeded
from tests.tidy.source import ROOT

CERT_MANAGER = {"secretName": "tls", "certManager": {"enabled": True, "issuerRef": {"name": "ca"}}}
MONITOR = {"enabled": True, "secretName": "scraper"}


def render(folder, values, chart=CHART, release="quorumq"):
    """Returns the objects by kind and name."""
    file = folder / "values.yaml"
    file.write_text(yaml.dump(values))
    text = succeeded(helm_offline(folder, "template", release, chart, f"--values={file}"))
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text)}


async def test_a_parent_chart_can_have_several_clusters(tmp_path):
    parent = tmp_path / "shop"
    shutil.copytree(CHART, parent / "charts/quorumq")
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["version"]
    dependencies = [
        {"name": "quorumq", "version": version, "alias": alias, "condition": f"{alias}.enabled"}
        for alias in ("jobs", "events", "unused")
    ]
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (parent / "Chart.yaml").write_text(yaml.dump(chart))
    values = {
        "global": {"team": "shop"},
        "jobs": {"enabled": True, "settings": {"log_level": "debug"}},
        "events": {"enabled": True, "nameOverride": "events", "serviceMonitor": MONITOR},
        "unused": {"enabled": False, "nameOverride": "unused"},
    }
    found = render(tmp_path, values, parent, "shop")
    names = sorted(name for kind, name in found if kind == "StatefulSet")
    assert names == ["shop-events", "shop-quorumq"]
    events, jobs = (found["Service", name]["spec"]["selector"] for name in names)
    assert events != jobs
    assert found["PrometheusRule", "shop-events"]["spec"]["groups"]


async def test_outside_kafka_clients_reach_each_worker_where_it_is_advertised(tmp_path):
    external = {
        "advertise": "192.0.2.1:31$(QUORUMQ_NODE_ID)00",
        "service": {"type": "NodePort", "annotations": {"node": "$(QUORUMQ_NODE_ID)"}},
    }
    values = {"workers": 2, "kafka": {"enabled": True, "external": external}, "tls": CERT_MANAGER}
    found = render(tmp_path, values)
    (container,) = found["StatefulSet", "quorumq"]["spec"]["template"]["spec"]["containers"]
    variables = {
        one["name"]: one.get("value", "").replace("$(QUORUMQ_NODE_ID)", "2")
        for one in container["env"]
    }
    node = config.load({"node_id": 2, "peer_advertise": "a:9500"}, variables)
    targets = {port["name"]: port["containerPort"] for port in container["ports"]}
    service = found["Service", "quorumq-2-kafka"]
    assert service["metadata"]["annotations"] == {"node": "2"}
    assert service["spec"]["selector"]["statefulset.kubernetes.io/pod-name"] == "quorumq-2"
    for worker, port in zip(map(node.for_worker, (0, 1)), service["spec"]["ports"], strict=True):
        target = targets[port["targetPort"]]
        assert dict(worker.kafka_extra_listen) == {"external": f"0.0.0.0:{target}"}
        assert dict(worker.kafka_extra_advertise) == {"external": f"192.0.2.1:{port['nodePort']}"}
    assert found["Certificate", "quorumq-2"]["spec"]["ipAddresses"] == ["192.0.2.1"]


async def test_nodes_lead_last_by_id_or_by_zone(tmp_path):
    found = render(tmp_path, {"leadsLast": {"nodes": [3], "zones": ["west"]}})
    (container,) = found["StatefulSet", "quorumq"]["spec"]["template"]["spec"]["containers"]
    (value,) = (one["value"] for one in container["env"] if one["name"] == "QUORUMQ_LEADS_LAST")
    for node_id, zone, applies in (1, "east", False), (2, "west", True), (3, "", True):
        flags = {"node_id": node_id, "zone": zone, "data_dir": "/data"}
        assert config.load(flags, {"QUORUMQ_LEADS_LAST": value}).is_leading_last is applies


async def test_a_public_certificate_leaves_the_node_certificates_to_the_cli(tmp_path):
    tls = CERT_MANAGER | {"publicSecretName": "public", "clientCaSecretName": "devices"}
    found = render(tmp_path, {"tls": tls, "definitions": {"file": "topics: []"}})
    pod = found["StatefulSet", "quorumq"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    variables = {
        one["name"]: one.get("value", "").replace("$(QUORUMQ_NODE_ID)", "1")
        for one in container["env"]
    }
    node = config.load({"node_id": 1, "peer_advertise": "a:9500"}, variables)
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    mounted = {Path(m["mountPath"]): volumes.get(m["name"]) for m in container["volumeMounts"]}
    for path, source in (
        (node.tls_cert_file, ("public", "tls.crt")),
        (node.tls_key_file, ("public", "tls.key")),
        (node.tls_client_ca_file, ("devices", "ca.crt")),
    ):
        assert (mounted[path.parent]["secret"]["secretName"], path.name) == source
    assert "projected" in mounted[node.tls_node_cert_file.parent]
    name = variables["QUORUMQ_SERVER_NAME"]
    assert name in found["Certificate", "quorumq-1"]["spec"]["dnsNames"]
    (job,) = found["Job", "quorumq-definitions"]["spec"]["template"]["spec"]["containers"]
    assert {"name": "QUORUMQ_SERVER_NAME", "value": name} in job["env"]


async def test_only_the_init_container_gets_the_key_of_the_charts_ca(tmp_path):
    values = {"tls": {"hosts": ["mq.example"]}, "definitions": {"file": "topics: []"}}
    found = render(tmp_path, values)
    assert found["Secret", "quorumq-tls-ca"]["data"].keys() == {"ca.pem", "ca.key"}
    pod = found["StatefulSet", "quorumq"]["spec"]["template"]["spec"]
    (issuer,), (node,) = pod["initContainers"], pod["containers"]
    assert {one["name"] for one in issuer["volumeMounts"]} == {"ca", "tls"}
    assert "ca" not in {one["name"] for one in node["volumeMounts"]}
    assert "mq.example" in issuer["env"][-1]["value"].split(",")
    volumes = found["Job", "quorumq-definitions"]["spec"]["template"]["spec"]["volumes"]
    keys = [item["key"] for one in volumes[1:] for item in one["secret"]["items"]]
    assert keys == ["ca.pem", "root.token"]


async def test_a_certificate_from_the_charts_ca_passes_strict_verification(tmp_path):
    for name, content in render(tmp_path, {})["Secret", "quorumq-tls-ca"]["data"].items():
        (tmp_path / name).write_bytes(b64decode(content))
    files = TlsDirectory(tmp_path)
    certificate, _ = files.issue_node(1, ["localhost"])
    verify = ["openssl", "verify", "-x509_strict", "-CAfile", files.ca_file, certificate]
    await asyncio.to_thread(subprocess.run, verify, check=True)


@pytest.mark.parametrize(
    ("values", "modes"),
    [
        ({}, ("required", "required")),
        ({"tls": {"mode": "disabled"}, "auth": {"mode": "disabled"}}, ("", "disabled")),
        (
            {"tls": {"mode": "disabled"}, "settings": {"auth_allow_plaintext_peers": True}},
            ("", "required"),
        ),
    ],
)
async def test_the_node_accepts_the_modes_of_the_chart(tmp_path, values, modes):
    pod = render(tmp_path, values)["StatefulSet", "quorumq"]["spec"]["template"]["spec"]
    variables = {
        one["name"]: one.get("value", "").replace("$(QUORUMQ_NODE_ID)", "1")
        for one in pod["containers"][0]["env"]
    }
    node = config.load({"node_id": 1, "peer_advertise": "a:9500"}, variables)
    check_open_ports(node, has_auth_mode="QUORUMQ_AUTH_MODE" in variables, choices="")
    assert (node.tls_mode, node.auth_mode) == modes


async def test_only_the_service_for_clients_is_exposed(tmp_path):
    found = render(tmp_path, {"service": {"type": "LoadBalancer", "annotations": {"a": "true"}}})
    assert found["Service", "quorumq"]["spec"]["type"] == "LoadBalancer"
    assert found["Service", "quorumq"]["metadata"]["annotations"] == {"a": "true"}
    assert "type" not in found["Service", "quorumq-nodes"]["spec"]


async def test_the_values_of_an_older_chart_can_be_reused(tmp_path):
    values = dict.fromkeys(("service", "serviceMonitor", "nameOverride"))
    values["tls"] = {"secretName": "tls", "certManager": None}
    values["kafka"] = {"enabled": True, "external": None}
    assert len(render(tmp_path, values)) == 6


async def test_the_service_monitor_fits_the_certificates_and_the_alerts(tmp_path):
    values = {"tls": CERT_MANAGER, "serviceMonitor": MONITOR | {"labels": {"release": "p"}}}
    found = render(tmp_path, values, release="shop")
    monitor = found["ServiceMonitor", "shop-quorumq"]["spec"]
    wanted = monitor["selector"]["matchLabels"].items()
    selected = [key for key, one in found.items() if wanted <= one["metadata"]["labels"].items()]
    assert selected == [("Service", "shop-quorumq-nodes")]
    (endpoint,) = monitor["endpoints"]
    assert endpoint["relabelings"][0]["replacement"].startswith("quorumq")
    assert endpoint["basicAuth"]["password"] == {"name": "scraper", "key": "password"}
    certificate = found["Certificate", "shop-quorumq-1"]["spec"]
    tls = endpoint["tlsConfig"]
    assert tls["serverName"] in certificate["dnsNames"]
    assert tls["ca"]["secret"] == {"name": certificate["secretName"], "key": "ca.crt"}
    rule = found["PrometheusRule", "shop-quorumq"]
    assert rule["metadata"]["labels"]["release"] == "p"
    assert rule["spec"] == yaml.safe_load((ROOT / "deploy/alerts.yml").read_text())


async def test_single_sign_on_gets_its_settings_and_secrets(tmp_path):
    settings = {"oidc_issuer": "https://login.example.org", "oidc_audience": "mq"}
    settings |= {"oidc_client_id": "mq", "oidc_hide_password_form": True}
    secrets = {"secretName": "client", "caSecretName": "company-ca"}
    found = render(tmp_path, {"oidc": secrets, "settings": settings})
    pod = found["StatefulSet", "quorumq"]["spec"]["template"]["spec"]
    container = pod["containers"][0]
    variables = {one["name"]: one.get("value") for one in container["env"]}
    mounts = {one["mountPath"]: one["name"] for one in container["volumeMounts"]}
    volumes = {one["name"]: one.get("secret") for one in pod["volumes"]}
    for setting, secret, key in (
        ("oidc_client_secret_file", "client", "client-secret"),
        ("oidc_ca_file", "company-ca", "ca.crt"),
    ):
        path = Path(variables[config.variable_of(setting)])
        assert (volumes[mounts[str(path.parent)]]["secretName"], path.name) == (secret, key)
    assert variables["QUORUMQ_OIDC_CLIENT_ID"] == "mq"
    assert variables["QUORUMQ_OIDC_HIDE_PASSWORD_FORM"] == "1"


async def test_ldap_and_http_login_get_their_settings_and_secrets(tmp_path):
    settings = {
        "ldap_servers": "ldaps://one.example.org,ldaps://two.example.org",
        "ldap_user_dn": "uid=${username},dc=example",
        "ldap_bind_dn": "cn=quorumq,dc=example",
        "auth_http_user_path": "https://accounts.example.org/user",
    }
    values = {
        "ldap": {"secretName": "service-account", "caSecretName": "ldap-ca"},
        "authHttp": {"secretName": "caller", "caSecretName": "http-ca"},
        "settings": settings,
    }
    pod = render(tmp_path, values)["StatefulSet", "quorumq"]["spec"]["template"]["spec"]
    container = pod["containers"][0]
    variables = {
        one["name"]: one.get("value", "").replace("$(QUORUMQ_NODE_ID)", "1")
        for one in container["env"]
    }
    node = config.load({"node_id": 1, "peer_advertise": "a:9500"}, variables)
    assert (len(node.ldap_servers), node.ldap_user_dn) == (2, settings["ldap_user_dn"])
    mounts = {one["mountPath"]: one["name"] for one in container["volumeMounts"]}
    volumes = {one["name"]: one.get("secret") for one in pod["volumes"]}
    assert all(name.islower() for name in volumes)
    for path, secret, key in (
        (node.ldap_bind_password_file, "service-account", "password"),
        (node.ldap_ca_file, "ldap-ca", "ca.crt"),
        (node.auth_http_credentials_file, "caller", "credentials"),
        (node.auth_http_ca_file, "http-ca", "ca.crt"),
    ):
        assert (volumes[mounts[str(path.parent)]]["secretName"], path.name) == (secret, key)
