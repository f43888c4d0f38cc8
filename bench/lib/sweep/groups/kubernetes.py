"""The group `k8s`: a store like that of a large Kubernetes cluster, written in random order."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from functools import partial

from lib.sweep import gateway
from lib.client.api import (
    ASCENDING,
    BY_MOD_REVISION,
    BY_VALUE,
    COUNT_ONLY,
    DESCENDING,
    KEYS_ONLY,
    LIMIT_1,
    PREV_KV,
    PUT,
    WATCH,
    prefix_end,
    put,
    revision_of,
    txns,
    under,
)
from lib.sweep.digests import json_digest, mod_order_digest, watch_digest
from lib.sweep.groups.group import IN_FLIGHT, Row
from lib.sweep.groups.store import Store
from lib.cluster.member import Member
from lib.sweep.meter import Meter
from lib.client.protobuf import Message, blob, ends_with, num
from lib.sweep.values import value_of


class Kubernetes(Store):
    """200,000 keys of 1 to 8 kB, one in 500 with 100 kB. Half of them are updated three times."""

    prefix = b"/registry/"
    KINDS = {b"pods": 40, b"events": 20, b"secrets": 10, b"configmaps": 10, b"replicasets": 10, b"services": 10}
    NAMESPACES = 200
    SPARSE = b"/registry/services/ns-007/"
    LAST_VALUE = b"the end of the history"

    def choose_keys(self) -> None:
        rng = random.Random(1)
        kinds = rng.choices(list(self.KINDS), list(self.KINDS.values()), k=self.scaled(200_000))
        self.keys = [
            b"/registry/%s/ns-%03d/app-%010x-%05x" % (kind, rng.randrange(self.NAMESPACES), rng.getrandbits(40), index)
            for index, kind in enumerate(kinds)
        ]
        self.sizes = [100_000 if rng.random() < 0.002 else int(1000 * 8 ** rng.random()) for _ in self.keys]

    def load(self, meter: Meter) -> object:
        self.choose_keys()
        return self.fill(meter, itertools.chain.from_iterable(txns(self.generation(number), 50) for number in range(3)))

    def generation(self, number: int) -> Iterator[bytes]:
        indexes = list(range(len(self.sizes) // 2 if number else len(self.sizes)))
        random.Random(number).shuffle(indexes)
        return (put(self.keys[index], value_of(4 * index + number, self.sizes[index])) for index in indexes)

    def update(self, meter: Meter) -> object:
        revisions = self.write(meter, PUT, self.generation(3), IN_FLIGHT)
        self.keys.append(self.SPARSE + b"last")
        self.last_revision = revision_of(self.member.retry(PUT, put(self.keys[-1], self.LAST_VALUE)))
        return revisions

    def catch_up(self, meter: Meter, prefix: bytes, back: int, options: bytes = b"") -> object:
        messages: list[Message] = []
        request = blob(1, under(prefix) + num(3, self.last_revision - self.scaled(back)) + options)
        with self.connect() as connection, meter.timed():
            connection.send(connection.open(WATCH, messages.append), request)
            connection.until(lambda: messages and ends_with(messages[-1], self.LAST_VALUE))
        events, checksum = watch_digest(messages)
        # Which concurrent puts fall into a part of the history differs from run to run.
        return events, checksum if back == 100_000 else None

    def json_list(self, meter: Meter) -> object:
        prefix = b"/registry/secrets/"
        with gateway.connect(self.member.port) as connection, meter.timed():
            body = gateway.post(connection, "/v3/kv/range", key=prefix, range_end=prefix_end(prefix))
        return json_digest([body])

    def by_mod_revision(self, meter: Meter) -> object:
        return self.read(meter, [under(self.prefix) + ASCENDING + BY_MOD_REVISION], digest=mod_order_digest)

    def rows(self) -> list[Row]:
        namespaces = [under(b"/registry/pods/ns-%03d/" % number) for number in range(self.NAMESPACES)]
        kinds = [under(b"/registry/%s/" % kind) for kind in self.KINDS]
        return [
            Row("load 400,000 versions in txns of 50", self.load, is_set_up=True),
            Row("100,000 updates, 64 at once", self.update, is_set_up=True),
            Row("disk after load", self.disk),
            Row("restart after power loss", partial(self.restart, stop=Member.lose_power)),
            Row("restart after kill -9", partial(self.restart, stop=Member.stop)),
            Row("20,000 gets after restart, 64 at once", partial(self.gets, count=20_000, in_flight=IN_FLIGHT)),
            Row("5,000 gets, one at a time", partial(self.gets, count=5_000, in_flight=1)),
            Row("restart after SIGTERM", self.terminate),
            Row("list all, first after restart", self.listing),
            Row("list all, again", self.listing),
            Row("list all at an old revision", lambda meter: self.listing(meter, num(4, self.loaded_revision))),
            Row("list 6 kinds at once", partial(self.read, requests=kinds, in_flight=6)),
            Row("list 200 namespaces of 400 pods", partial(self.read, requests=namespaces)),
            Row("list one namespace 200 times", partial(self.read, requests=namespaces[:1] * 200)),
            Row("list in pages of 500", partial(self.paged, size=500)),
            Row("list in pages of 10,000", partial(self.paged, size=10_000)),
            Row("list 20,000 keys as JSON", self.json_list),
            Row("keys only", partial(self.listing, options=KEYS_ONLY)),
            Row("count only, 20 times", partial(self.listing, options=COUNT_ONLY, times=20)),
            Row(
                "newest by mod revision, limit 1", partial(self.listing, options=DESCENDING + BY_MOD_REVISION + LIMIT_1)
            ),
            Row("watch from 100,000 back, all", partial(self.catch_up, prefix=self.prefix, back=100_000)),
            Row("watch from 100,000 back, sparse", partial(self.catch_up, prefix=self.SPARSE, back=100_000)),
            Row(
                "watch from 10,000 back, prev_kv",
                partial(self.catch_up, prefix=self.prefix, back=10_000, options=PREV_KV),
            ),
            Row("list all during 100 puts/s", partial(self.listing, has_puts=True)),
            Row("pages of 500 during 100 puts/s", partial(self.paged, size=500, has_puts=True)),
            Row("pages of 10,000 during 100 puts/s", partial(self.paged, size=10_000, has_puts=True)),
            Row("sorted keys only, descending", partial(self.listing, options=KEYS_ONLY + DESCENDING)),
            Row("list all sorted by mod revision", self.by_mod_revision),
            Row("sorted by value, limit 1", partial(self.listing, options=ASCENDING + BY_VALUE + LIMIT_1)),
            *self.maintenance_rows(
                Row("disk at least 20 s after defrag", self.disk_later),
                Row("new member catches up", self.join),
            ),
            Row("delete a prefix of 80,000 keys", partial(self.delete, prefix=b"/registry/pods/")),
        ]
