"""The group `tls`: three members with mutual TLS for clients and peers."""

from __future__ import annotations

from functools import partial

from lib.client.api import RANGE, SERIALIZABLE
from lib.sweep.digests import range_digest
from lib.sweep.groups.group import IN_FLIGHT, Row
from lib.sweep.groups.replicated import Replicated
from lib.sweep.meter import Meter
from lib.client.protobuf import blob


class MutualTls(Replicated):
    def create(self, meter: Meter) -> object:
        self.cluster.enable_tls()
        return self.bootstrap(meter, 3)

    def handshakes(self, meter: Meter) -> object:
        responses = []
        with meter.timed():
            for _ in range(self.scaled(300)):
                with self.member.connect() as connection:
                    responses.append(connection.call(RANGE, blob(1, b"first") + SERIALIZABLE))
        return range_digest(responses)[:2]

    def rows(self) -> list[Row]:
        return [
            Row("bootstrap 3 members to first write", self.create, is_set_up=True),
            Row("300 connections with one get", self.handshakes),
            Row("10,000 puts of 256 B, 64 at once", partial(self.puts, count=10_000, size=256, in_flight=IN_FLIGHT)),
            Row("500 puts of 100 kB, 16 at once", partial(self.puts, count=500, size=100_000, in_flight=16)),
        ]
