"""Mutual TLS and authentication for `compare --secure`. Both systems get the same files and flags."""

from __future__ import annotations

import secrets
import subprocess
from pathlib import Path

from lib.common.clusters import Client, Cluster, Failed, output

USER = "bench"
# The default prefix of `pontoon bench`.
PREFIX = "/bench/"
NEW_CERTIFICATE = "openssl req -x509 -days 2 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
EXTENSIONS = [
    "basicConstraints=critical,CA:FALSE",
    "extendedKeyUsage=serverAuth,clientAuth",
    "subjectAltName=IP:127.0.0.1,DNS:localhost",
]


def create_certificate(directory: Path, arguments: list[str]) -> None:
    try:
        command = [*NEW_CERTIFICATE.split(), *arguments]
        subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True)
    except FileNotFoundError:
        raise Failed("--secure: cannot find openssl; install OpenSSL 3") from None
    except subprocess.CalledProcessError as error:
        raise Failed(f"--secure: openssl failed: {error.stderr.strip()}") from None


class Security:
    """A new CA, one certificate for members and clients, and the passwords of root and the load's user."""

    def __init__(self, directory: Path) -> None:
        create_certificate(directory, ["-subj", "/O=Benchmark CA", "-keyout", "ca.key", "-out", "ca.crt"])
        signed = "-subj /CN=localhost -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt".split()
        create_certificate(directory, signed + [word for line in EXTENSIONS for word in ("-addext", line)])
        ca, certificate, key = (directory / name for name in ("ca.crt", "tls.crt", "tls.key"))
        flags = [f"cert-file={certificate}", f"key-file={key}", f"trusted-ca-file={ca}", "client-cert-auth"]
        self.server_flags = [f"--{side}{flag}" for side in ("", "peer-") for flag in flags]
        self.client_flags = [f"--cacert={ca}", f"--cert={certificate}", f"--key={key}"]
        self.logins = {user: f"{user}:{secrets.token_hex(16)}" for user in ("root", USER)}

    def client(self, binary: str, user: str | None = None) -> Client:
        login = [f"--user={self.logins[user]}"] if user else []
        return Client(binary, *self.client_flags, *login)

    def enable_auth(self, binary: str, cluster: Cluster) -> None:
        """Adds root and a user who can access only the benchmark's keys, and enables authentication."""
        for line in (
            f"user add {self.logins['root']}",
            "role add root",
            "user grant-role root root",
            f"user add {self.logins[USER]}",
            f"role add {USER}",
            f"role grant-permission {USER} readwrite {PREFIX} --prefix",
            f"user grant-role {USER} {USER}",
            "auth enable",
        ):
            _, error, code = output(self.client(binary).command(cluster, *line.split()))
            if code != 0:
                raise Failed(f"{cluster.name}: cannot set up authentication: {error.decode().strip()}")
        # This read is outside the prefix. If it succeeds, the run would not measure authorization.
        if self.client(binary, USER).answers(cluster.endpoints):
            raise Failed(f"{cluster.name} does not enforce the permissions of {USER}")
