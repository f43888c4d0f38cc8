"""Reads, restarts and maintenance of one member with a large store."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Callable, Iterable

from lib.common.procfs import MIB, on_disk
from lib.client.api import (
    COMPACT,
    COUNT_ONLY,
    DELETE,
    MAINTENANCE,
    MEMBER,
    RANGE,
    SERIALIZABLE,
    TXN,
    prefix_end,
    revision_of,
    under,
)
from lib.sweep.digests import range_digest
from lib.sweep.groups.group import Group, Row
from lib.cluster.member import Member
from lib.sweep.meter import Meter
from lib.client.protobuf import Message, blob, decode, fields, num


class Store(Group):
    prefix: bytes
    keys: list[bytes]
    # Up to this revision, every system has the same history.
    loaded_revision: int

    def fill(self, meter: Meter, transactions: Iterable[bytes], *flags: str) -> object:
        """Starts the member, and sends one transaction at a time. Concurrent ones would commit in any order."""
        self.member = self.cluster.add_member()
        self.members = [self.member]
        self.member.start(*flags)
        self.revision()
        with self.connect() as connection, meter.timed(settle=True):
            connection.calls(TXN, transactions)
        self.loaded_revision = self.revision()
        return self.loaded_revision

    def sample(self, count: int, seed: int = 1) -> list[bytes]:
        return [blob(1, key) for key in random.Random(seed).choices(self.keys, k=self.scaled(count))]

    def contents(self, member: Member) -> object:
        with member.connect() as connection:
            requests = [under(self.prefix) + COUNT_ONLY, *self.sample(200, seed=2)]
            return range_digest(connection.calls(RANGE, [request + SERIALIZABLE for request in requests]))

    def listing(self, meter: Meter, options: bytes = b"", times: int = 1, has_puts: bool = False) -> object:
        return self.read(meter, [under(self.prefix) + options] * times, has_puts=has_puts)

    def paged(self, meter: Meter, size: int, has_puts: bool = False) -> object:
        """Each page starts after the last key of the one before, which is known without decoding it."""
        starts = [self.prefix] + [key + b"\0" for key in sorted(self.keys)[size - 1 : -1 : size]]
        rest = blob(2, prefix_end(self.prefix)) + num(3, size) + num(4, self.revision())
        return self.read(meter, [blob(1, start) + rest for start in starts], has_puts=has_puts)

    def gets(self, meter: Meter, count: int, in_flight: int) -> object:
        return self.read(meter, self.sample(count, seed=count), in_flight)

    def restart(self, meter: Meter, stop: Callable[[Member], None]) -> object:
        began = time.perf_counter()
        stop(self.member)
        meter.result.note = f"stopped in {time.perf_counter() - began:.2f} s"
        with meter.timed():
            self.member.start()
            self.member.retry(RANGE, blob(1, self.keys[0]))
        self.cluster.processes.settle()
        return self.contents(self.member)

    def terminate(self, meter: Meter) -> object:
        return self.restart(meter, lambda member: member.stop(signal.SIGTERM))

    def hashkv(self, meter: Meter) -> object:
        with self.connect() as connection, meter.timed():
            response = connection.call(MAINTENANCE + "HashKV")
        if revision_of(response) == self.loaded_revision:
            meter.result.hashkv = None if self.cluster.build.is_etcd else decode(response).get(2, 0)
        else:
            self.record_hash(meter, self.loaded_revision)
        return self.contents(self.member)

    def record_hash(self, meter: Meter, revision: int) -> None:
        if self.settings.compares_hashes and not self.cluster.build.is_etcd:
            with self.connect() as connection:
                meter.result.hashkv = decode(connection.call(MAINTENANCE + "HashKV", num(1, revision))).get(2, 0)

    def maintain(self, meter: Meter, path: str, request: bytes = b"") -> object:
        with self.connect() as connection, meter.timed(settle=True):
            connection.call(path, request)
        return self.contents(self.member)

    def compact(self, meter: Meter) -> object:
        return self.maintain(meter, COMPACT, num(1, self.revision()) + num(2, 1))

    def disk(self, meter: Meter) -> object:
        meter.result.value = on_disk(self.member.dir) / MIB
        meter.result.unit = "MiB"
        status = decode(self.member.retry(MAINTENANCE + "Status"))
        meter.result.note = f"dbSize {status[3] / MIB:.0f} MiB"
        return None

    def defragment(self, meter: Meter) -> object:
        contents = self.maintain(meter, MAINTENANCE + "Defragment")
        self.defragmented_at = time.monotonic()
        return contents

    def disk_later(self, meter: Meter) -> object:
        time.sleep(max(0.0, self.defragmented_at + 20 - time.monotonic()))
        return self.disk(meter)

    def save(self, meter: Meter) -> object:
        """The file is written after the clock has stopped. The restore verifies it."""
        messages: list[Message] = []
        with self.connect() as connection, meter.timed():
            stream = connection.start(MAINTENANCE + "Snapshot", b"", messages.append)
            connection.until(lambda: stream.is_closed)
        with (self.cluster.directory / "backup.db").open("wb") as file:
            file.writelines(decode(message).get(3, b"") for message in messages)
            meter.result.note = f"{file.tell() / MIB:.0f} MiB"
            os.fsync(file.fileno())
        return None

    def restore(self, meter: Meter) -> object:
        member = self.cluster.add_member()
        member.peers = [member]
        backup = self.cluster.directory / "backup.db"
        with meter.timed():
            began = time.perf_counter()
            self.cluster.run_tool("etcdutl", "snapshot", "restore", str(backup), *member.identity())
            meter.result.note = f"the tool took {time.perf_counter() - began:.2f} s"
            member.start()
            member.retry(RANGE, blob(1, self.keys[0]))
        contents = self.contents(member)
        member.remove()
        backup.unlink()
        return contents

    def join(self, meter: Meter) -> object:
        """Adds a learner, and removes it afterwards."""
        member = self.cluster.add_member()
        revision = self.revision()
        member.peers = [member, self.member]
        with meter.timed():
            with self.connect() as connection:
                added = connection.call(MEMBER + "Add", blob(1, member.peer_url.encode()) + num(2, 1))
                member_id = dict(fields(decode(added)[2]))[1]
            member.start("--initial-cluster-state=existing")
            member.retry(RANGE, blob(1, self.keys[0]) + SERIALIZABLE, revision)
        contents = self.contents(member)
        with self.connect() as connection:
            connection.call(MEMBER + "Remove", num(1, member_id))
        member.remove()
        self.cluster.processes.settle()
        return contents

    def delete(self, meter: Meter, prefix: bytes) -> object:
        with self.connect() as connection, meter.timed(settle=True):
            response = connection.call(DELETE, under(prefix))
        return decode(response)[2]

    def maintenance_rows(self, *later: Row) -> list[Row]:
        """The `later` rows run on the defragmented store."""
        compaction = Row("physical compaction", self.compact)
        defrag = Row("defrag", self.defragment, needs=compaction)
        save = Row("snapshot save", self.save, needs=defrag)
        return [
            Row("hashkv", self.hashkv),
            compaction,
            defrag,
            Row("disk after defrag", self.disk, needs=defrag),
            save,
            Row("snapshot restore to first read", self.restore, needs=save),
            *(Row(row.name, row.action, needs=defrag) for row in later),
        ]
