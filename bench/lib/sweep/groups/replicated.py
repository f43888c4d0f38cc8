"""The base class of the groups with three members."""

from __future__ import annotations

from lib.client.api import PUT, RANGE, put
from lib.sweep.digests import range_digest
from lib.sweep.groups.group import Group
from lib.sweep.meter import Meter
from lib.client.protobuf import blob
from lib.sweep.values import value_of


class Replicated(Group):
    """The members start empty, and the client uses the leader."""

    def bootstrap(self, meter: Meter, size: int) -> object:
        for member in self.members:
            member.remove()
        self.members = [self.cluster.add_member() for _ in range(size)]
        with meter.timed():
            self.cluster.start()
            self.members[0].retry(PUT, put(b"first", b"write"))
        self.use_leader()
        # The checksum covers the version, which a repeated put increases.
        return range_digest([self.member.retry(RANGE, blob(1, b"first"))])[:2]

    def puts(self, meter: Meter, count: int, size: int, in_flight: int) -> object:
        requests = [put(b"/put/%d/%d" % (size, index), value_of(index, size)) for index in range(self.scaled(count))]
        revisions = self.write(meter, PUT, requests, in_flight)
        return revisions, range_digest([self.member.retry(RANGE, blob(1, b"/put/%d/0" % size))])
