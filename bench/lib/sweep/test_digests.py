"""Tests of the sweep's encoding, framing and digests."""

import unittest

from lib.sweep.digests import event_bytes_digest, mod_order_digest, range_digest, watch_digest
from lib.client.grpc import Stream
from lib.client.protobuf import blob, decode, ends_with, num


def pair(key, revision, value=b"value"):
    return blob(1, key) + num(2, revision) + num(3, revision) + num(4, 1) + blob(5, value)


def response(*pairs):
    return [[memoryview(b"".join(blob(2, one) for one in pairs) + num(4, len(pairs)))]]


def deletions(*keys):
    events = (num(1, 1) + blob(2, blob(1, key) + num(3, 300)) + blob(3, pair(key, 2)) for key in keys)
    return [memoryview(blob(1, num(3, 300)) + num(2, 1) + b"".join(blob(11, event) for event in events))]


class EncodingTest(unittest.TestCase):
    def test_messages_survive_any_split_into_frames(self):
        message = num(1, 150) + blob(20, b"x" * 200)
        framed = (len(message).to_bytes(5, "big") + message) * 2
        for size in (1, 3, 7, len(framed)):
            received = []
            stream = Stream(1, "/path", 0, received.append)
            for at in range(0, len(framed), size):
                stream.feed(memoryview(framed[at : at + size]))
            self.assertEqual([decode(one) for one in received], [{1: 150, 20: b"x" * 200}] * 2)
            self.assertTrue(ends_with(received[0], b"x" * 200))
            self.assertFalse(ends_with(received[0], b"x" * 201))


class DigestTest(unittest.TestCase):
    def test_range_digest_covers_order_and_values_but_not_revisions(self):
        digest = range_digest(response(pair(b"a", 2), pair(b"b", 3)))
        self.assertEqual(digest, range_digest(response(pair(b"a", 300), pair(b"b", 2))))
        self.assertNotEqual(digest, range_digest(response(pair(b"b", 3), pair(b"a", 2))))
        self.assertNotEqual(digest, range_digest(response(pair(b"a", 2), pair(b"b", 3, b"other"))))

    def test_mod_order_digest_accepts_ties_in_any_order(self):
        a, b, c = pair(b"a", 127), pair(b"b", 127), pair(b"c", 256)
        self.assertEqual(mod_order_digest(response(a, b, c)), mod_order_digest(response(b, a, c)))
        self.assertNotEqual(mod_order_digest(response(a, b, c)), mod_order_digest(response(a, c, b)))

    def test_event_digests_do_not_depend_on_batching(self):
        for digest in (watch_digest, event_bytes_digest):
            whole = digest([deletions(b"a", b"b")])
            self.assertEqual(whole, digest([deletions(), deletions(b"a"), deletions(b"b")]))
            self.assertNotEqual(whole, digest([deletions(b"a", b"c")]))
