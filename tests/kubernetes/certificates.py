"""Issues test certificates. They name only the loopback address, so that no verifier looks up a name."""

from __future__ import annotations

from pathlib import Path

from commands import run


def issue(directory: Path) -> None:
    """Writes a new CA to ca.crt, and a certificate for servers and clients to tls.crt and tls.key."""
    directory.mkdir(parents=True)
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    ca, ca_key = directory / "ca.crt", directory / "ca.key"
    run(*request, "-subj", "/O=Test CA/CN=localhost", "-out", ca, "-keyout", ca_key)
    run(
        *request,
        *("-subj", "/CN=localhost", "-CA", ca, "-CAkey", ca_key),
        *("-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost", "-addext", "basicConstraints=critical,CA:FALSE"),
        *("-out", directory / "tls.crt", "-keyout", directory / "tls.key"),
    )
