"""Writes continuously through the API servers, and checks that no acknowledged write is lost."""

from __future__ import annotations

import base64
import http.client
import itertools
import json
import ssl
import threading
import time
from typing import Any

from commands import Failure, run, wait_for
from kubeadm import balancer
from kubeadm.machines import GATEWAY, MACHINES, STATE

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"


def get(*arguments: str) -> Any:
    return json.loads(run("kubectl", "get", *arguments, "--output=json", "--request-timeout=20s"))


class Client:
    def __init__(self) -> None:
        config = json.loads(run("kubectl", "config", "view", "--raw", "--output=json"))
        authority = base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"])
        user = config["users"][0]["user"]
        identity = STATE / "client.pem"
        identity.write_bytes(b"".join(base64.b64decode(user[f"client-{part}-data"]) for part in ["certificate", "key"]))
        self.tls = ssl.create_default_context(cadata=authority.decode())
        self.tls.load_cert_chain(identity)
        self.acknowledged: list[str] = []
        self.longest_gap = 0.0
        threading.Thread(target=self.write, daemon=True).start()

    def connect(self, address: str) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(address, balancer.PORT, timeout=15, context=self.tls)

    def write(self) -> None:
        connection = self.connect(GATEWAY)
        last = time.monotonic()
        for number in itertools.count():
            time.sleep(0.5)
            name = f"written-{number}"
            try:
                body = json.dumps({"metadata": {"name": name}})
                connection.request("POST", CONFIG_MAPS, body, {"Content-Type": "application/json"})
                response = connection.getresponse()
                response.read()
                if response.status == 201:
                    self.acknowledged.append(name)
                    now = time.monotonic()
                    self.longest_gap, last = max(self.longest_gap, now - last), now
                    continue
            except (OSError, http.client.HTTPException):
                pass
            connection.close()

    def stored(self, address: str) -> set[str]:
        connection = self.connect(address)
        try:
            connection.request("GET", CONFIG_MAPS)
            return {item["metadata"]["name"] for item in json.load(connection.getresponse())["items"]}
        except (OSError, http.client.HTTPException, KeyError) as error:
            raise Failure(f"cannot list through {address}: {error!r}") from None
        finally:
            connection.close()

    def wait_for_progress(self) -> None:
        before = len(self.acknowledged)
        wait_for("a write through the API server", lambda: len(self.acknowledged) > before, 300)

    def check(self) -> None:
        """Each API server reads from the member on its own machine."""
        self.wait_for_progress()
        for machine in MACHINES:
            wait_for(f"the API server on {machine.name}", lambda: balancer.is_ready(machine), 300)
            expected = set(self.acknowledged)
            if lost := expected - self.stored(machine.address):
                raise Failure(f"{machine.name} lacks {len(lost)} acknowledged writes, such as {min(lost)}")
