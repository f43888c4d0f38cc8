"""What `soak --hard` adds. `python3 -m unittest discover bench` runs these."""

import socket
import time
import unittest

from lib.soak import hardship


def window(killed=None, of_leader=False, elections=0, alarms=(), errors=None):
    return {
        "beside": {"leases": {"operations": 100, "errors": errors or {}}},
        "killed": killed,
        "elections": elections,
        "is_expected": of_leader,
        "alarms": list(alarms),
    }


class Complaints(unittest.TestCase):
    def test_only_a_killed_leader_may_cause_an_election(self):
        self.assertEqual(hardship.complaints("1 min", window()), [])
        self.assertEqual(hardship.complaints("1 min", window("m1", True, 1)), [])
        for killed in (None, "m1"):
            found = hardship.complaints("1 min", window(killed, elections=1))
            self.assertEqual(found, ["1 min: 1 elections, and no leader was killed"])

    def test_alarms_and_failed_work_are_told(self):
        self.assertEqual(hardship.complaints("a", window(alarms=["NOSPACE"])), ["a: alarm NOSPACE"])
        self.assertIn("a: leases:", hardship.complaints("a", window(errors={"Unavailable": 1}))[0])
        # What a killed member had under way fails.
        self.assertEqual(hardship.complaints("a", window("m1", errors={"Unavailable": 1})), [])

    def test_the_summary_counts_all_windows(self):
        text = hardship.summary([window(), window("m1", True, 1), window("m2")])
        self.assertIn("2 kills, 1 of them of the leader; 1 elections, 0 alarms. Beside it: leases.", text)


class Lines(unittest.TestCase):
    def test_a_slow_line_passes_all_at_its_pace(self):
        with socket.create_server(("127.0.0.1", 0)) as server:
            line = hardship.SlowLine(server.getsockname()[1], 1_000_000)
            self.addCleanup(line.close)
            client = socket.create_connection(("127.0.0.1", line.port))
            member, _ = server.accept()
            began = time.monotonic()
            client.sendall(b"x" * 200_000)
            got = 0
            while got < 200_000:
                got += len(member.recv(1 << 16))
            self.assertGreater(time.monotonic() - began, 0.15)
            member.sendall(b"answer")
            self.assertEqual(client.recv(6), b"answer")
            client.close()
            self.assertEqual(member.recv(1), b"")
            member.close()


if __name__ == "__main__":
    unittest.main()
