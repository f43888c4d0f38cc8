"""The paths and requests of the etcd v3 API, with the field numbers of etcd's `rpc.proto`."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator

from lib.client.protobuf import Message, blob, decode, fields, num

RANGE = "/etcdserverpb.KV/Range"
PUT = "/etcdserverpb.KV/Put"
DELETE = "/etcdserverpb.KV/DeleteRange"
TXN = "/etcdserverpb.KV/Txn"
COMPACT = "/etcdserverpb.KV/Compact"
WATCH = "/etcdserverpb.Watch/Watch"
# A method's name, or the rest of it, follows these.
LEASE = "/etcdserverpb.Lease/Lease"
MEMBER = "/etcdserverpb.Cluster/Member"
MAINTENANCE = "/etcdserverpb.Maintenance/"
AUTH = "/etcdserverpb.Auth/"

# Options of a RangeRequest.
LIMIT_1 = num(3, 1)
ASCENDING = num(5, 1)
DESCENDING = num(5, 2)
BY_MOD_REVISION = num(6, 3)
BY_VALUE = num(6, 4)
SERIALIZABLE = num(7, 1)
KEYS_ONLY = num(8, 1)
COUNT_ONLY = num(9, 1)
# An option of a WatchCreateRequest.
PREV_KV = num(6, 1)


def prefix_end(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])


def under(prefix: bytes) -> bytes:
    return blob(1, prefix) + blob(2, prefix_end(prefix))


def put(key: bytes, value: bytes) -> bytes:
    return blob(1, key) + blob(2, value)


def txns(puts: Iterable[bytes], size: int) -> Iterator[bytes]:
    rest = iter(puts)
    while batch := b"".join(blob(2, blob(2, one)) for one in itertools.islice(rest, size)):
        yield batch


def revision_of(message: Message) -> int:
    return int(dict(fields(decode(message)[1]))[3])
