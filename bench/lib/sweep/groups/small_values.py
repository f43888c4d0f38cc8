"""The group `small`: a store whose cost is in the number of keys."""

from __future__ import annotations

import itertools
import random
from functools import partial

from lib.client.api import COUNT_ONLY, KEYS_ONLY, put, txns
from lib.sweep.groups.group import IN_FLIGHT, Row
from lib.sweep.groups.store import Store
from lib.sweep.meter import Meter
from lib.sweep.values import value_of


class SmallValues(Store):
    """One million keys of 100 bytes, in random order. A fifth of them are updated once."""

    prefix = b"/small/"

    def load(self, meter: Meter) -> object:
        rng = random.Random(2)
        self.keys = [b"/small/%d/%016x" % (index % 10, rng.getrandbits(64)) for index in range(self.scaled(1_000_000))]
        updated = rng.sample(self.keys, len(self.keys) // 5)
        puts = (put(key, value_of(index, 100)) for index, key in enumerate(self.keys + updated))
        # A transaction may write a key only once, so the updates start a new one.
        inserts = list(txns(itertools.islice(puts, len(self.keys)), 128))
        return self.fill(meter, [*inserts, *txns(puts, 128)])

    def delete_tenth(self, meter: Meter) -> object:
        deleted = self.delete(meter, b"/small/3/")
        # No writes were concurrent, so this hash is comparable too. It covers tombstones and any earlier compaction.
        self.record_hash(meter, self.revision())
        return deleted

    def rows(self) -> list[Row]:
        return [
            Row("load 1,200,000 versions in txns of 128", self.load, is_set_up=True),
            Row("disk after load", self.disk),
            Row("restart after SIGTERM", self.terminate),
            Row("20,000 gets after restart, 64 at once", partial(self.gets, count=20_000, in_flight=IN_FLIGHT)),
            Row("list all", self.listing),
            Row("keys only", partial(self.listing, options=KEYS_ONLY)),
            Row("count only, 3 times", partial(self.listing, options=COUNT_ONLY, times=3)),
            *self.maintenance_rows(Row("new member catches up", self.join)),
            Row("delete a prefix of 100,000 keys", self.delete_tenth),
        ]
