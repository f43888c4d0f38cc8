"""The analysis and the clients of the failover benchmark."""

import asyncio
import contextlib
import unittest
from time import monotonic

from lib.client.gateway import Claim, read_response
from lib.cluster.dns import respond
from lib.failover.analysis import (
    Record,
    Timeline,
    analyze,
    describe_leader_changes,
    describe_new_leader,
    elections,
    longest_gap,
)
from lib.failover.tables import gap
from lib.failover.load import WRITERS, MemberLoad, Workload

TIMELINE = Timeline(before=(0, 10), during=(20, 25), end=25)


def writes(*ranges):
    times = [float(at) for one in ranges for at in one]
    return Record(acknowledged=times, completed=list(times))


class Gaps(unittest.TestCase):
    def test_gap_starts_at_the_last_write_before_the_fault(self):
        self.assertEqual(longest_gap([8, 9, 14, 15], 10, 16), 5)

    def test_earlier_gaps_are_ignored(self):
        self.assertEqual(longest_gap([1, 9, 11, 12], 10, 13), 2)

    def test_late_stall_counts(self):
        self.assertEqual(longest_gap([10, 11, 12, 19], 10, 20), 7)

    def test_open_gap_lasts_until_the_end(self):
        self.assertEqual(longest_gap([9, 11, 30], 10, 20), 9)
        self.assertEqual(longest_gap([], 10, 20), 10)


class Trials(unittest.TestCase):
    def test_worse_member_gives_the_gap(self):
        result = analyze([writes(range(25)), writes(range(10), range(13, 25))], TIMELINE)
        self.assertEqual((result.gap_s, result.recovered, result.throughput_share), (4, True, 1))

    def test_one_stalled_member_means_no_recovery(self):
        result = analyze([writes(range(25)), writes(range(15))], TIMELINE)
        self.assertEqual((result.recovered, result.throughput_share), (False, 0.5))

    def test_probes_end_a_gap_but_add_no_throughput(self):
        record = Record(acknowledged=list(range(25)), completed=list(range(10)))
        result = analyze([record], TIMELINE)
        self.assertEqual((result.gap_s, result.throughput_share), (1, 0))

    def test_no_baseline_gives_no_share(self):
        self.assertIsNone(analyze([writes(range(11, 25))], TIMELINE).throughput_share)

    def test_errors_count_from_the_fault(self):
        records = [Record(errors=[(9, "timeout"), (11, "timeout")]), Record(errors=[(12, "HTTP 503")])]
        self.assertEqual(analyze(records, TIMELINE).errors, {"timeout": 1, "HTTP 503": 1})

    def test_errors_of_the_faulty_member_count_separately(self):
        faulty = Record(errors=[(9, "timeout"), (11, "HTTP 503")])
        result = analyze([writes(range(25))], TIMELINE, faulty=faulty)
        self.assertEqual((result.errors, result.own_errors, result.gap_s), ({}, 1, 1))


class Leaders(unittest.TestCase):
    def test_deposed_leader_is_no_election(self):
        claims = [Claim(1, 0, 2), Claim(2, 1, 3), Claim(3, 0, 2), Claim(4, 1, 3), Claim(5, 1, 5)]
        self.assertEqual(elections(claims, 2), [Claim(2, 1, 3), Claim(5, 1, 5)])

    def test_new_leader_stays_only_if_it_is_the_last_and_still_leads(self):
        first, second = Claim(13, 1, 3), Claim(15, 2, 4)
        self.assertEqual(describe_new_leader([], 10, False), "no leader")
        self.assertEqual(describe_new_leader([first], 10, True), "leader after 3.0 s, stayed")
        self.assertEqual(describe_new_leader([first], 10, False), "leader after 3.0 s, then lost")
        self.assertEqual(
            describe_new_leader([first, second], 10, True), "leader after 3.0 s, then 1 more election"
        )

    def test_terms_reveal_leaders_that_polling_missed(self) -> None:
        first = Claim(1, 0, 2)
        self.assertEqual(describe_leader_changes([], first, 10), "0 leader changes")
        self.assertEqual(
            describe_leader_changes([Claim(13, 1, 3), Claim(15, 0, 6)], first, 10),
            "2 leader changes and 4 new terms, the first after 3.0 s",
        )


class Dns(unittest.TestCase):
    def test_only_an_a_query_for_a_known_name_gets_an_address(self) -> None:
        def lookup(name: bytes, kind: int) -> tuple[int, int, bytes]:
            """The response code, the number of answers and the address."""
            query = b"id\1\0\0\1\0\0\0\0\0\0" + name + bytes([0, 0, kind, 0, 1])
            # An EDNS record follows the question.
            response = respond(query + b"\0\0\x29", {"m0.test": "10.0.0.2"})
            self.assertEqual((response[:2], response[12 : len(query)]), (b"id", query[12:]))
            return response[3] & 15, response[7], response[len(query) :][-4:]

        self.assertEqual(lookup(b"\2M0\4test", 1), (0, 1, bytes([10, 0, 0, 2])))
        self.assertEqual(lookup(b"\2m0\4test", 28), (0, 0, b""))
        self.assertEqual(lookup(b"\2m1\4test", 1), (3, 0, b""))


class Table(unittest.TestCase):
    def test_gap_is_the_median_of_the_trials(self):
        trials = [{"gap_s": gap_s, "recovered": True} for gap_s in (0.02, 0.03, 1.5)]
        self.assertEqual(gap(trials), (0.03, "30 ms"))

    def test_median_does_not_hide_a_trial_without_recovery(self):
        trials = [{"gap_s": 0.02, "recovered": recovered} for recovered in (True, False, True)]
        self.assertEqual(gap(trials), (None, "no recovery in 1 of 3 trials"))


class Clients(unittest.IsolatedAsyncioTestCase):
    async def test_chunked_response_is_read_to_its_end(self):
        reader = asyncio.StreamReader()
        reader.feed_data(
            b"HTTP/1.1 503 No\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{\r\n1\r\n}\r\n0\r\nA: b\r\n\r\n"
        )
        reader.feed_data(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]")
        reader.feed_eof()
        self.assertEqual([await read_response(reader) for _ in range(2)], [(503, b"{}"), (200, b"[]")])

    async def test_hung_requests_do_not_hide_a_recovery(self):
        connections = []

        async def serve(reader, writer):
            connections.append(writer)
            if len(connections) > WRITERS + 3:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
            with contextlib.closing(writer), contextlib.suppress(ConnectionError, asyncio.CancelledError):
                await reader.read()

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            load = MemberLoad(server.sockets[0].getsockname(), Workload(timeout_s=600))
            deadline = monotonic() + 30
            while not load.record.acknowledged and monotonic() < deadline:
                await asyncio.sleep(0.005)
            await load.stop()
        self.assertTrue(load.record.acknowledged)
        self.assertEqual((load.record.completed, load.record.errors), ([], []))
