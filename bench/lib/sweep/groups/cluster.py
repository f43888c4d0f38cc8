"""The group `cluster`: small requests of every kind, on three members."""

from __future__ import annotations

import signal
from functools import partial

from lib.sweep import gateway
from lib.client.api import RANGE, TXN, put, txns
from lib.sweep.digests import json_digest, range_digest
from lib.sweep.groups import auth, leases, watches
from lib.sweep.groups.group import Row
from lib.sweep.groups.replicated import Replicated
from lib.sweep.meter import Meter
from lib.client.protobuf import blob, fields
from lib.sweep.values import value_of


class SmallRequests(Replicated):
    def transactions(self, meter: Meter) -> object:
        puts = (put(b"/txn/%d" % index, value_of(index, 256)) for index in range(128 * self.scaled(300)))
        return self.write(meter, TXN, list(txns(puts, 128)))

    def read_transactions(self, meter: Meter) -> object:
        request = b"".join(blob(2, blob(1, blob(1, b"/txn/%d" % index))) for index in range(128))
        with self.connect() as connection, meter.timed():
            responses = connection.calls(TXN, [request] * self.scaled(1000))
        return range_digest([dict(fields(op))[1]] for number, op in fields(b"".join(responses[-1])) if number == 3)

    def json_calls(self, meter: Meter, writes: bool) -> object:
        with gateway.connect(self.member.port) as connection:
            write = partial(gateway.post, connection, "/v3/kv/put", key=b"/json", value=value_of(0, 1000))
            read = partial(gateway.post, connection, "/v3/kv/range", key=b"/json")
            write()
            with meter.timed():
                for _ in range(self.scaled(1000)):
                    (write if writes else read)()
            return json_digest([read()])

    def command_line(self, meter: Meter) -> object:
        arguments = [f"--endpoints={self.member.url}", "get", "first"]
        cpu = self.cluster.processes.running_cpu_s()
        with meter.timed():
            outputs = {self.cluster.run_tool("etcdctl", *arguments) for _ in range(self.scaled(50))}
        cpu = self.cluster.processes.running_cpu_s() - cpu
        meter.result.note = f"the members used {cpu:.2f} s"
        return sorted(outputs)

    def restart_follower(self, meter: Meter) -> object:
        follower = next(member for member in self.members if member is not self.member)
        with meter.timed():
            follower.stop(signal.SIGTERM)
            follower.start()
            response = follower.retry(RANGE, blob(1, b"first"))
        return range_digest([response])[:2]

    def rows(self) -> list[Row]:
        small_puts = Row("1,000 puts of 256 B, one at a time", partial(self.puts, count=1000, size=256, in_flight=1))
        large_puts = Row("150 puts of 1 MB, one at a time", partial(self.puts, count=150, size=1_000_000, in_flight=1))
        transactions = Row("300 txns of 128 puts", self.transactions)
        grants = Row("10,000 lease grants", partial(leases.grant, self))
        authenticated = Row("10,000 authenticated puts", partial(auth.puts, self))
        small_gets = [blob(1, b"/put/256/0")] * self.scaled(2000)
        large_gets = [blob(1, b"/put/1000000/%d" % index) for index in range(self.scaled(150))]
        return [
            Row("bootstrap 1 member to first write", partial(self.bootstrap, size=1)),
            Row("bootstrap 3 members to first write", partial(self.bootstrap, size=3), is_set_up=True),
            small_puts,
            Row("2,000 gets, one at a time", partial(self.read, requests=small_gets), needs=small_puts),
            transactions,
            Row("1,000 txns of 128 gets", self.read_transactions, needs=transactions),
            Row("1,000 puts until their event", partial(watches.latency, self)),
            Row("create 5,000 watches on a stream", partial(watches.many, self, times_events=False)),
            Row("an event for each of 5,000 watches", partial(watches.many, self, times_events=True)),
            grants,
            Row("10,000 lease renewals on a stream", partial(leases.renew, self), needs=grants),
            Row("2,000 lease renewals, one at a time", partial(leases.renew_singly, self), needs=grants),
            Row("1,000 lease revocations", partial(leases.revoke, self), needs=grants),
            Row("10,000 leases expire", partial(leases.expire, self)),
            Row("400 locks, 8 contenders", partial(leases.lock, self)),
            Row("1,000 JSON puts", partial(self.json_calls, writes=True)),
            Row("1,000 JSON gets", partial(self.json_calls, writes=False)),
            Row("50 runs of etcdctl get", self.command_line),
            Row("5,000 puts of 10 kB, 16 at once", partial(self.puts, count=5000, size=10_000, in_flight=16)),
            Row("1,000 puts of 100 kB, 16 at once", partial(self.puts, count=1000, size=100_000, in_flight=16)),
            large_puts,
            Row("150 gets of 1 MB", partial(self.read, requests=large_gets), needs=large_puts),
            Row("stop and start a follower", self.restart_follower),
            authenticated,
            Row("24 logins, one at a time", partial(auth.logins, self, in_flight=1), needs=authenticated),
            Row("24 logins, 8 at once", partial(auth.logins, self, in_flight=8), needs=authenticated),
        ]
