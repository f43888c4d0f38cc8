"""A proxy that limits the bandwidth toward a port on loopback."""

from __future__ import annotations

import socket
import threading
import time

PIECE = 16 << 10


class SlowLink:
    """All connections share the limit. Responses are not limited."""

    def __init__(self, target: int, bytes_per_s: float) -> None:
        self.target = target
        self.bytes_per_s = bytes_per_s
        self.free_at = 0.0
        self.lock = threading.Lock()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            try:
                server = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                client.close()
                continue
            for source, sink, is_slow in ((client, server, True), (server, client, False)):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self.forward, args=(source, sink, is_slow), daemon=True).start()

    def forward(self, source: socket.socket, sink: socket.socket, is_slow: bool) -> None:
        """One direction, until either side closes."""
        try:
            while piece := source.recv(PIECE):
                if is_slow:
                    self.wait_for_turn(len(piece))
                sink.sendall(piece)
        except OSError:
            pass
        for end in (source, sink):
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
        source.close()

    def wait_for_turn(self, count: int) -> None:
        with self.lock:
            now = time.monotonic()
            self.free_at = max(self.free_at, now) + count / self.bytes_per_s
            pause = self.free_at - now
        time.sleep(pause)

    def close(self) -> None:
        self.listener.close()
