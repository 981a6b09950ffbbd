"""Runs a real Kubernetes control plane, and stands in for the kubelet and the cluster's DNS."""

from __future__ import annotations

import base64
import http.client
import json
import os
import re
import secrets
import signal
import ssl
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.operations.containers import HOST_ADDRESS, Container, Image, Mount, Network, wait_until
from tests.operations.programs import conda_program

VERSION = "1.34.3"
NAMESPACE = "broker"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
CLAIMS = f"{CORE}/persistentvolumeclaims"
APPS = f"/apis/apps/v1/namespaces/{NAMESPACE}"


def helm_program() -> Path:
    return conda_program("kubernetes-helm", "4.2.0", "helm")


def http_request(
    address: str, path: str, *, tls: bool, method: str = "GET", **request: Any
) -> tuple[int, bytes]:
    """Returns the status, or 0 without a response. Like the kubelet, it trusts any certificate."""
    connection = http.client.HTTPConnection(address, timeout=20)
    if tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPSConnection(address, timeout=20, context=context)
    try:
        connection.request(method, path, **request)
        response = connection.getresponse()
        return response.status, response.read()
    except OSError, http.client.HTTPException:
        return 0, b""
    finally:
        connection.close()


class ControlPlane:
    """etcd, the API server and the controllers, with a namespace at the restricted level."""

    def __init__(self, network: Network, *, schedules: bool = False) -> None:
        """With `schedules`, it also binds volumes and assigns pods to hosts."""
        self._network = network
        self._token = secrets.token_hex()
        folder = network.folder
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "KUBECONFIG": str(folder / "kubeconfig"),
        }
        self._write_credentials()
        etcd = conda_program("etcd", "3.4.16", "etcd")
        self._start(etcd, f"--data-dir={folder}/etcd")
        self._start(
            conda_program("kubernetes-server", VERSION, "kube-apiserver"),
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            f"--advertise-address={HOST_ADDRESS}",
            f"--cert-dir={folder}/apiserver",
            f"--token-auth-file={folder}/tokens.csv",
            "--service-cluster-ip-range=10.89.0.0/24",
            "--service-account-issuer=test",
            f"--service-account-key-file={folder}/accounts.key",
            f"--service-account-signing-key-file={folder}/accounts.key",
        )
        wait_until(lambda: self._request("/readyz")[0] == 200, "the API server")
        common = f"--kubeconfig={folder}/kubeconfig", "--leader-elect=false", "--secure-port=0"
        controllers = "statefulset,serviceaccount,disruption,pvc-protection"
        if schedules:
            controllers += ",persistentvolume-binder"
            self._start(conda_program("kubernetes-server", VERSION, "kube-scheduler"), *common)
        manager = conda_program("kubernetes-server", VERSION, "kube-controller-manager")
        self._start(manager, f"--controllers={controllers}", *common)
        labels = {f"pod-security.kubernetes.io/{way}": "restricted" for way in ("enforce", "warn")}
        self.api("/api/v1/namespaces", "POST", {"metadata": {"name": NAMESPACE, "labels": labels}})
        wait_until(lambda: self.api(f"{CORE}/serviceaccounts")["items"], "the controllers")

    def api(self, path: str, method: str = "GET", body: Any = None) -> Any:
        status, response = self._request(path, method, body)
        assert status in (200, 201), f"{method} {path}: {status} {response!r}"
        return json.loads(response)

    def helm(self, *arguments: Any) -> subprocess.CompletedProcess[str]:
        return self._run(helm_program(), arguments)

    def kubectl(self, *arguments: Any, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return self._run(conda_program("kubernetes-client", VERSION, "kubectl"), arguments, stdin)

    def _run(self, program: Path, arguments: Any, stdin: str = "") -> Any:
        command = [*self._network.on_host, program, f"--namespace={NAMESPACE}", *arguments]
        return subprocess.run(
            command, env=self._environment, input=stdin, capture_output=True, text=True
        )

    def _request(self, path: str, method: str = "GET", body: Any = None) -> tuple[int, bytes]:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        return self._network.call(
            http_request,
            "127.0.0.1:6443",
            path,
            tls=True,
            method=method,
            body=None if body is None else json.dumps(body),
            headers={"Authorization": f"Bearer {self._token}", "Content-Type": kind},
        )

    def _start(self, program: Path, *arguments: str) -> None:
        command = [*self._network.on_host, "setpriv", "--pdeathsig=KILL", program, *arguments]
        self._network.start(program.name, command, env=self._environment)

    def _write_credentials(self) -> None:
        folder = self._network.folder
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        (folder / "accounts.key").write_bytes(key)
        (folder / "tokens.csv").write_text(f"{self._token},test,test,system:masters\n")
        server = {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self._token}}],
        }
        (folder / "kubeconfig").touch(0o600)
        (folder / "kubeconfig").write_text(json.dumps(config))


@dataclass
class RunningPod:
    manifest: dict[str, Any]
    container: Container
    has_started: bool = False
    is_ready: bool = False

    @property
    def uid(self) -> str:
        return str(self.manifest["metadata"]["uid"])


class Kubelet:
    """Runs the pods that the StatefulSet controller creates, and reports their readiness."""

    def __init__(self, plane: ControlPlane, network: Network, image: Image) -> None:
        self.pods: dict[str, RunningPod] = {}
        self.before_stop: Callable[[str], None] = lambda _name: None
        self._plane = plane
        self._network = network
        self._image = image

    def run_until(self, condition: Callable[[], object], what: str) -> None:
        def step() -> object:
            self._synchronize()
            return condition()

        wait_until(step, what)

    def run_until_rolled_out(self, name: str) -> None:
        def is_rolled_out() -> bool:
            found = self._plane.api(f"{APPS}/statefulsets/{name}")
            status = found["status"]
            counts = {status.get(name) for name in ("replicas", "readyReplicas", "updatedReplicas")}
            is_current = status.get("observedGeneration") == found["metadata"]["generation"]
            return is_current and counts == {len(self.pods)} == {found["spec"]["replicas"]}

        self.run_until(is_rolled_out, f"the rollout of {name}")

    def run_job(self, job: Any) -> str:
        """Runs the pod of a Job, which must succeed, and returns its output."""
        manifest = {**job["spec"]["template"], "metadata": {"uid": secrets.token_hex()}}
        return self._container(manifest).run(*self._program(manifest)).stdout

    def passes(self, pod: RunningPod, probe: str) -> bool:
        (container,) = pod.manifest["spec"]["containers"]
        get = container[probe]["httpGet"]
        (port,) = [p["containerPort"] for p in container["ports"] if p["name"] == get["port"]]
        address, tls = f"{pod.container.address}:{port}", get["scheme"] == "HTTPS"
        return self._network.call(http_request, address, get["path"], tls=tls)[0] == 200

    def _synchronize(self) -> None:
        wanted = {pod["metadata"]["name"]: pod for pod in self._plane.api(f"{CORE}/pods")["items"]}
        for name, pod in list(self.pods.items()):
            if name not in wanted or wanted[name]["metadata"]["uid"] != pod.uid:
                self._stop(name)
        for name in wanted.keys() - self.pods.keys():
            if self._has_claims(wanted[name]):
                self.pods[name] = self._start(wanted[name])
        for name, pod in self.pods.items():
            assert pod.container.process.poll() in (None, 11), f"{name} crashed"
            pod.has_started = pod.has_started or self.passes(pod, "startupProbe")
            is_ready = pod.has_started and self.passes(pod, "readinessProbe")
            if is_ready != pod.is_ready:
                pod.is_ready = is_ready
                self._report(name, pod)
        self._publish_names()

    def _stop(self, name: str) -> None:
        self.before_stop(name)
        pod = self.pods.pop(name)
        code = pod.container.stop(pod.manifest["spec"]["terminationGracePeriodSeconds"])
        # The controller can delete a pod that it has just created, before Python has loaded.
        expected = (0, 11) if pod.has_started else (0, 11, -signal.SIGTERM)
        assert code in expected, f"{name} ended with code {code}"

    def _has_claims(self, manifest: Any) -> bool:
        """A pod is not scheduled while one of its claims is missing or being deleted."""
        claims = [one["metadata"] for one in self._plane.api(CLAIMS)["items"]]
        usable = {claim["name"] for claim in claims if "deletionTimestamp" not in claim}
        wanted = [volume.get("persistentVolumeClaim") for volume in manifest["spec"]["volumes"]]
        return all(claim["claimName"] in usable for claim in wanted if claim)

    def _report(self, name: str, pod: RunningPod) -> None:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        ready = {"type": "Ready", "status": str(pod.is_ready), "lastTransitionTime": now}
        status = {"phase": "Running", "conditions": [ready]}
        # The controller may have deleted the pod meanwhile.
        patch = {"metadata": {"uid": pod.uid}, "status": status}
        self._plane._request(f"{CORE}/pods/{name}/status", "PATCH", patch)

    def _publish_names(self) -> None:
        names = {}
        for service in self._plane.api(f"{CORE}/services")["items"]:
            name, spec = service["metadata"]["name"], service["spec"]
            for pod in self.pods.values():
                is_selected = spec["selector"].items() <= pod.manifest["metadata"]["labels"].items()
                if is_selected and (pod.is_ready or spec.get("publishNotReadyAddresses")):
                    names[f"{name}.{DOMAIN}"] = pod.container.address
                    if spec["clusterIP"] == "None" and pod.manifest["spec"]["subdomain"] == name:
                        host = pod.manifest["spec"]["hostname"]
                        names[f"{host}.{name}.{DOMAIN}"] = pod.container.address
        self._network.set_names(names)

    def _start(self, manifest: dict[str, Any]) -> RunningPod:
        for wanted in manifest["spec"].get("initContainers", []):
            self._container(manifest, wanted).run(*wanted["command"])
        container = self._container(manifest)
        container.start(manifest["metadata"]["name"], self._program(manifest))
        return RunningPod(manifest, container)

    def _program(self, manifest: Any) -> list[str]:
        return [*self._image.entrypoint, *manifest["spec"]["containers"][0]["args"]]

    def _container(self, manifest: Any, wanted: Any = None) -> Container:
        spec = manifest["spec"]
        wanted, identity = wanted or spec["containers"][0], spec["securityContext"]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        mounts = [
            Mount(self._volume(manifest, volumes[m["name"]]), m["mountPath"], "readOnly" in m)
            for m in wanted["volumeMounts"]
        ]
        # The chart turns these variables off, but a node must also tolerate them.
        environment = {"QUORUMQ_PORT": "tcp://10.89.0.9:9400", "QUORUMQ_SERVICE_PORT": "9400"}
        for source in wanted.get("envFrom", []):
            for name, content in self._secret_files(source["secretRef"]).items():
                environment[name] = base64.b64decode(content).decode()
        for variable in wanted["env"]:
            environment[variable["name"]] = self._value(manifest, variable, environment)
        user = f"{identity['runAsUser']}:{identity['runAsGroup']}"
        return Container(self._network, self._image, environment, mounts, user=user)

    def _value(self, manifest: Any, variable: Any, earlier: dict[str, str]) -> Any:
        match variable:
            case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                (label,) = re.findall(r"^metadata\.labels\['(.+)'\]$", path)
                return manifest["metadata"]["labels"].get(label, "")
            case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                return self._plane.api(f"{CORE}/configmaps/{name}")["data"][key]
        return re.sub(r"\$\((\w+)\)", lambda m: earlier.get(m[1], m[0]), variable["value"])

    def _volume(self, manifest: Any, volume: Any) -> Path:
        """Returns a directory that belongs to root and to the pod's fsGroup."""
        group, owner = manifest["spec"]["securityContext"]["fsGroup"], manifest
        if claim := volume.get("persistentVolumeClaim"):
            owner = self._plane.api(f"{CLAIMS}/{claim['claimName']}")
        path = self._network.folder / f"{owner['metadata']['uid']}-{volume['name']}"
        (path / "lost+found" if claim else path).mkdir(0o700, parents=True, exist_ok=True)
        os.chown(path, 0, group)
        path.chmod(0o2770)
        files, mode = self._files(volume)
        for name, content in files.items():
            (path / name).write_bytes(base64.b64decode(content))
            (path / name).chmod(mode)
        return path

    def _files(self, volume: Any) -> tuple[dict[str, str], int]:
        """Returns the files that a volume starts with, in base64, and their mode."""
        match volume:
            case {"configMap": {"name": name}}:
                return self._plane.api(f"{CORE}/configmaps/{name}")["binaryData"], 0o644
            case {"secret": {"secretName": name, "defaultMode": mode} as secret}:
                return self._secret_files({**secret, "name": name}), mode
            case {"projected": {"sources": sources, "defaultMode": mode}}:
                files = {}
                for source in sources:
                    files |= self._secret_files(source["secret"])
                return files, mode
        return {}, 0

    def _secret_files(self, source: Any) -> dict[str, str]:
        path = f"{CORE}/secrets/{source['name']}"
        if source.get("optional") and self._plane._request(path)[0] == 404:
            return {}
        data = self._plane.api(path)["data"]
        items = source.get("items", [{"key": key, "path": key} for key in data])
        return {item["path"]: data[item["key"]] for item in items}
