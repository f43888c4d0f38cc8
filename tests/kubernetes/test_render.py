#!/usr/bin/env python3
"""Checks the Helm chart without a cluster. PONTOON names the binary that must accept the rendered arguments."""

from __future__ import annotations

import copy
import json
import os
import re
import tempfile
import tomllib
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from commands import CHART, ROOT, Failure, run

PONTOON = Path(os.environ.get("PONTOON", ROOT / "target/debug/pontoon"))
DEFAULTS = yaml.safe_load((CHART / "values.yaml").read_text())
ALL_OPTIONS = yaml.safe_load(Path(__file__).with_name("all-options.yaml").read_text())
# Like ALL_OPTIONS, but cert-manager issues the certificates.
CERT_MANAGER = copy.deepcopy(ALL_OPTIONS)
del CERT_MANAGER["tls"]["client"]["secretName"], CERT_MANAGER["tls"]["peer"]["secretName"]
del CERT_MANAGER["archiver"]["tlsSecretName"]


def template(values: dict[str, Any], release: str = "pontoon", chart: Path = CHART) -> str:
    return run("helm", "template", "--namespace=shop", release, chart, "--values=-", stdin=json.dumps(values))


def render(values: dict[str, Any], release: str = "pontoon", chart: Path = CHART) -> dict[str, Any]:
    """Returns the objects by KIND/NAME."""
    objects = filter(None, yaml.safe_load_all(template(values, release, chart)))
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in objects}


def pod_templates(objects: dict[str, Any]) -> dict[str, Any]:
    return {name: item["spec"]["template"] for name, item in objects.items() if "template" in item.get("spec", {})}


def options(defaults: dict[str, Any], path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yields the path of each option. A map that is passed on as a whole counts as one option."""
    for key, value in defaults.items():
        if isinstance(value, dict) and value and not re.search("resources|settings|ecurityContext", key):
            yield from options(value, (*path, key))
        else:
            yield (*path, key)


def parent(values: dict[str, Any], path: tuple[str, ...]) -> dict[str, Any]:
    return values if len(path) == 1 else parent(values[path[0]], path[1:])


class Chart(unittest.TestCase):
    def test_lint_passes(self) -> None:
        for values in [{}, ALL_OPTIONS, CERT_MANAGER]:
            run("helm", "lint", "--strict", CHART, "--values=-", stdin=json.dumps(values))

    def test_versions_match_the_binary(self) -> None:
        version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
        self.assertEqual((chart["version"], chart["appVersion"]), (version, version))

    def test_invalid_values_are_rejected(self) -> None:
        client_tls = {"client": {"enabled": True, "secretName": "tls", "clientCertAuth": True}}
        unknown_alert = {"enabled": True, "disabledAlerts": ["X"]}
        cases: list[tuple[dict[str, Any], str]] = [
            ({"replicaCount": 3}, "replicaCount"),
            ({"tls": {"client": {"enable": True}}}, "enable"),
            ({"readReplicaOverrides": {"voters": 1}}, "voters"),
            ({"voters": -1}, "voters"),
            ({"voters": 30}, "voters"),
            ({"voters": "three"}, "voters"),
            ({"voters": None}, "voters"),
            ({"readReplicas": 1.5}, "readReplicas"),
            ({"readReplicas": 17}, "raise settings.max-read-replicas"),
            ({"antiAffinity": "hard"}, "antiAffinity"),
            ({"persistence": {"size": "10GB"}}, "size"),
            ({"settings": {"initial-cluster": "a=b"}}, "initial-cluster"),
            ({"settings": {"--log-level": "warn"}}, "--log-level"),
            ({"terminationGracePeriodSeconds": 5}, "terminationGracePeriodSeconds"),
            ({"fullnameOverride": "x" * 45}, "at most 44"),
            ({"tls": {"peer": {"enabled": True}}}, "set tls.peer.secretName"),
            ({"tls": {"client": {"secretName": "tls"}}}, "set tls.client.enabled"),
            ({"tls": {"client": {"clientCertAuth": True}}}, "set tls.client.enabled"),
            ({"tls": {"certManager": {"issuerRef": {"name": "ca"}}}}, "has no effect"),
            ({"archiver": {"enabled": True}}, "set archiver.location"),
            ({"archiver": {"location": "bucket/prefix"}}, "location"),
            ({"archiver": {"enabled": True, "location": "s3://a"}, "tls": client_tls}, "set archiver.tlsSecretName"),
            ({"restore": {"location": "s3://a", "at": "yesterday"}}, "yesterday"),
            ({"recover": "pontoon-0"}, "recover"),
            ({"recover": "other-0/1f"}, "recover names no pod of this release"),
            ({"restore": {"at": "2026-12-20T09:14:00Z"}}, "set restore.location"),
            ({"monitoring": {"prometheusRule": {"enabled": True}}}, "set monitoring.podMonitor.enabled"),
            ({"monitoring": {"podMonitor": {"enabled": True}, "prometheusRule": unknown_alert}}, "unknown alerts: X"),
        ]
        for values, message in cases:
            with self.subTest(values), self.assertRaisesRegex(Failure, f"(?s)Error: .*{re.escape(message)}"):
                template(values)

    def test_every_option_has_an_effect(self) -> None:
        rendered = {id(values): template(values) for values in [ALL_OPTIONS, CERT_MANAGER]}
        for path in options(DEFAULTS):
            with self.subTest(".".join(path)):
                base = CERT_MANAGER if "certManager" in path else ALL_OPTIONS
                changed = copy.deepcopy(base)
                if parent(changed, path).pop(path[-1]) is True:
                    parent(changed, path)[path[-1]] = False
                try:
                    self.assertNotEqual(template(changed), rendered[id(base)])
                except Failure as failure:
                    # Other options require this one.
                    self.assertIn("checks.yaml", str(failure))

    def test_scaling_changes_no_pod(self) -> None:
        for values in [{}, CERT_MANAGER]:
            small = render({**values, "voters": 1, "readReplicas": 0})
            large = render({**values, "voters": 5, "readReplicas": 2})
            for objects in [small, large]:
                for item in objects.values():
                    if item["kind"] == "StatefulSet":
                        del item["spec"]["replicas"]
            self.assertEqual(small, large)

    def test_releases_share_no_name_and_select_only_their_own_pods(self) -> None:
        values = {**CERT_MANAGER, "fullnameOverride": "", "recover": ""}
        first, second = render(values, "first"), render(values, "second")
        self.assertEqual(first.keys() & second.keys(), set())
        for name, item in first.items():
            if selector := item.get("spec", {}).get("selector") or item.get("spec", {}).get("podSelector"):
                wanted = selector.get("matchLabels", selector).items()
                for objects, expected in [(first, True), (second, False)]:
                    pods = pod_templates(objects).values()
                    self.assertEqual(any(wanted <= pod["metadata"]["labels"].items() for pod in pods), expected, name)

    def test_overrides_apply_only_to_read_replicas(self) -> None:
        pods = pod_templates(render(ALL_OPTIONS))
        voter, replica = (pods[f"StatefulSet/{name}"]["spec"] for name in ["orders", "orders-replica"])
        self.assertEqual((voter["nodeSelector"], replica["nodeSelector"]), ({"pool": "voters"}, {"pool": "replicas"}))
        self.assertEqual(replica["containers"][0]["resources"]["requests"], {"cpu": 4, "memory": "1Gi"})
        extra = set(replica["containers"][0]["args"]) - set(voter["containers"][0]["args"])
        self.assertEqual(extra, {"--read-replica", "--log-level=warn"})

    def test_every_file_argument_is_mounted(self) -> None:
        for name, pod in pod_templates(render(ALL_OPTIONS)).items():
            (container,) = pod["spec"]["containers"]
            used = set(re.findall(r"/etc/pontoon/[^/]+", json.dumps([container["args"], container["env"]])))
            mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
            self.assertLessEqual(used, mounts.keys(), name)
            self.assertEqual(set(mounts.values()) - {"data"}, {volume["name"] for volume in pod["spec"]["volumes"]})

    def test_certificates_fill_the_mounted_secrets_and_name_the_endpoints(self) -> None:
        objects = render(CERT_MANAGER)
        mounted = set(re.findall(r'"secretName": "(orders-[^"]+)"', json.dumps(pod_templates(objects))))
        issued = {item["spec"]["secretName"] for item in objects.values() if item["kind"] == "Certificate"}
        self.assertEqual((mounted, len(issued)), (issued, 3))
        pods = "*.orders-peers.shop.svc.cluster.test"
        self.assertEqual(objects["Certificate/orders-peer"]["spec"]["dnsNames"], [pods])
        names = {pods, "localhost", "orders.shop.svc.cluster.test", "orders-replica.shop.svc.cluster.test"}
        self.assertLessEqual(names, set(objects["Certificate/orders-client"]["spec"]["dnsNames"]))

    def test_packaged_chart_has_the_alerts_for_its_own_job(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            run("helm", "package", CHART, "--destination", directory)
            objects = render(ALL_OPTIONS, chart=next(Path(directory).iterdir()))
        job = objects["PodMonitor/orders"]["spec"]["podMetricsEndpoints"][0]["relabelings"][0]["replacement"]
        source = yaml.safe_load((ROOT / "deploy/prometheus/rules.yml").read_text())["groups"][0]["rules"]
        rules = objects["PrometheusRule/orders"]["spec"]["groups"][0]["rules"]
        self.assertEqual({rule["alert"] for rule in source} - {rule["alert"] for rule in rules}, {"PontoonSlowPeer"})
        for rule in rules:
            self.assertEqual(set(re.findall(r'job(=~?"[^"]*")', rule["expr"])), {f'="{job}"'}, rule["alert"])

    def test_binary_accepts_the_members_arguments(self) -> None:
        for values in [{}, ALL_OPTIONS]:
            for name, pod in pod_templates(render(values)).items():
                kind, name = name.split("/")
                if kind == "StatefulSet":
                    arguments = pod["spec"]["containers"][0]["args"]
                    run(PONTOON, *(word.replace("$(POD_NAME)", f"{name}-0") for word in arguments), "--print-config")

    def test_binary_accepts_the_archivers_arguments(self) -> None:
        arguments = pod_templates(render(ALL_OPTIONS))["Deployment/orders-archiver"]["spec"]["containers"][0]["args"]
        # An unknown flag before --help is still an error, and the archiver does not start.
        run(PONTOON, *arguments, "--help")
        with self.assertRaises(Failure):
            run(PONTOON, *arguments, "--unknown", "--help")


if __name__ == "__main__":
    unittest.main()
