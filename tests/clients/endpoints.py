"""Connects one client library to the given endpoints, as its users would configure it.

tests/it/compat/endpoints.rs runs it as `endpoints.py CLIENT URL,URL [CA]`. For each line of input, it writes a
key and prints `ok`. It retries for a while, because the test kills the leader.
"""

import asyncio
import itertools
import os
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import urlparse

TIMEOUT = 15


def grpc_target(urls):
    """The target of gRPC's C library."""
    addresses = ",".join(url.split("://")[1] for url in urls)
    if urls[0].startswith("unix"):
        return f"unix:{addresses}"
    return f"ipv4:{addresses}" if len(urls) > 1 else addresses


def grpcio(urls, ca):
    import grpc

    if ca:
        credentials = grpc.ssl_channel_credentials(Path(ca).read_bytes())
        # The other targets are not host names.
        is_host = len(urls) == 1 and urls[0].startswith("http") and "[" not in urls[0]
        options = [] if is_host else [("grpc.ssl_target_name_override", "localhost")]
        channel = grpc.secure_channel(grpc_target(urls), credentials, options)
    else:
        channel = grpc.insecure_channel(grpc_target(urls))
    put = channel.unary_unary("/etcdserverpb.KV/Put")
    get = channel.unary_unary("/etcdserverpb.KV/Range")

    def write():
        put(b"\x0a\x01k\x12\x05value", timeout=3)
        # Varying timeouts add entries to the table of header fields, until it evicts the authority.
        for number in range(100):
            assert b"value" in get(b"\x0a\x01k", timeout=30 + 7 * number)

    return write


def aetcd(urls, _ca):
    import aetcd

    host, port = grpc_target(urls).rsplit(":", 1)
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    client = aetcd.Client(host=host, port=port, timeout=3)
    return lambda: loop.run_until_complete(client.put(b"aetcd", b"value"))


def etcd3gw(urls, ca):
    import etcd3gw

    (url,) = map(urlparse, urls)
    client = etcd3gw.client(host=url.hostname, port=url.port, protocol=url.scheme, ca_cert=ca, timeout=3)
    # REQUESTS_CA_BUNDLE would take precedence.
    client.session.trust_env = False
    return lambda: client.put("etcd3gw", "value")


def etcdctl(urls, ca):
    command = [os.environ["ETCDCTL"], "put", "etcdctl", "value", "--endpoints", ",".join(urls)]
    command += ["--cacert", ca] if ca else []
    return lambda: subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def vineyard(urls, _ca):
    """Vineyard uses etcd-cpp-apiv3. Its server registers itself in the store before it opens its socket."""
    # Importing the package needs the Vineyard client.
    program = next(Path(sys.prefix).glob("lib/*/site-packages/vineyard/bdist/vineyardd"))
    numbers = itertools.count()

    def write():
        socket = Path(f"vineyard-{os.getpid()}-{next(numbers)}.sock")
        options = ["--norpc", "--size=16Mi", "--skip_launch_etcd", "--meta_timeout=3", f"--socket={socket}"]
        options += [f"--etcd_endpoint={','.join(urls)}", f"--etcd_prefix={socket.stem}"]
        server = subprocess.Popen([program, *options], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        try:
            assert any("will listen on" in line for line in server.stderr), "vineyardd did not start"
        finally:
            server.kill()
            server.wait()

    return write


def main(client, urls, ca=None):
    write = globals()[client](urls.split(","), ca)
    for _ in sys.stdin:
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                write()
                break
            except Exception:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.5)
        print("ok", flush=True)


main(*sys.argv[1:])
