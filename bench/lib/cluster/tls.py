"""Certificates for mutual TLS. etcd and Pontoon accept the same files and flags."""

from __future__ import annotations

import ssl
from pathlib import Path

from lib.common.command import check_output

NEW_CERTIFICATE = "openssl req -x509 -days 2 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split()


class Certificates:
    """A new CA, and one certificate for members and clients."""

    def __init__(self, directory: Path) -> None:
        ca, ca_key = directory / "ca.crt", directory / "ca.key"
        certificate, key = directory / "tls.crt", directory / "tls.key"
        check_output(*NEW_CERTIFICATE, "-subj", "/O=Benchmark CA", "-keyout", ca_key, "-out", ca)
        check_output(
            *NEW_CERTIFICATE,
            *("-subj", "/CN=localhost", "-CA", ca, "-CAkey", ca_key, "-keyout", key, "-out", certificate),
            *("-addext", "basicConstraints=critical,CA:FALSE"),
            *("-addext", "extendedKeyUsage=serverAuth,clientAuth"),
            *("-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost"),
        )
        flags = [f"cert-file={certificate}", f"key-file={key}", f"trusted-ca-file={ca}", "client-cert-auth"]
        self.server_flags = [f"--{side}{flag}" for side in ("", "peer-") for flag in flags]
        self.client_flags = [f"--cacert={ca}", f"--cert={certificate}", f"--key={key}"]
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.context.load_verify_locations(ca)
        self.context.load_cert_chain(certificate, key)
        self.context.set_alpn_protocols(["h2"])
