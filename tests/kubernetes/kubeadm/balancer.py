"""The control plane's endpoint. It passes each connection to the first API server that is ready."""

from __future__ import annotations

import contextlib
import http.client
import select
import socket
import socketserver
import ssl
import threading

from kubeadm.machines import GATEWAY, MACHINES, Machine

PORT = 6443
# The machines' CA does not exist yet.
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname = False
UNVERIFIED.verify_mode = ssl.CERT_NONE


def is_ready(machine: Machine) -> bool:
    connection = http.client.HTTPSConnection(machine.address, PORT, timeout=5, context=UNVERIFIED)
    try:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


class Forwarder(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        machine = next(filter(is_ready, MACHINES), MACHINES[0])
        with contextlib.suppress(OSError), socket.create_connection((machine.address, PORT)) as server:
            other_end = {self.request: server, server: self.request}
            while True:
                for source in select.select(list(other_end), [], [])[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    other_end[source].sendall(data)


def start() -> None:
    server = socketserver.ThreadingTCPServer((GATEWAY, PORT), Forwarder)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
