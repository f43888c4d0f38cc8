"""Calls the JSON gateway."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json

from lib.client.grpc import HOST, CallFailed


def connect(port: int) -> contextlib.closing[http.client.HTTPConnection]:
    return contextlib.closing(http.client.HTTPConnection(HOST, port))


def post(connection: http.client.HTTPConnection, path: str, **body: bytes) -> bytes:
    encoded = {name: base64.b64encode(value).decode() for name, value in body.items()}
    connection.request("POST", path, json.dumps(encoded).encode())
    response = connection.getresponse()
    if response.status != 200:
        raise CallFailed(f"{path}: {response.read()!r}")
    return response.read()
