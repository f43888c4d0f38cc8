"""The authentication rows of the group `cluster`. They run last, because they leave authentication enabled."""

from __future__ import annotations

from lib.client.api import AUTH, PUT, RANGE, put, under
from lib.sweep.digests import range_digest
from lib.sweep.groups.group import IN_FLIGHT, Group
from lib.sweep.meter import Meter
from lib.client.protobuf import blob, decode, num
from lib.sweep.values import value_of

LOGIN = blob(1, b"app") + blob(2, b"password")


def enable(group: Group) -> None:
    with group.connect() as connection:
        for name in (b"root", b"app"):
            connection.call(AUTH + "UserAdd", blob(1, name) + blob(2, b"password"))
            connection.call(AUTH + "RoleAdd", blob(1, name))
            connection.call(AUTH + "UserGrantRole", blob(1, name) + blob(2, name))
        permission = num(1, 2) + blob(2, b"/app/") + blob(3, b"/app0")
        connection.call(AUTH + "RoleGrantPermission", blob(1, b"app") + blob(2, permission))
        connection.call(AUTH + "AuthEnable")


def logins(group: Group, meter: Meter, in_flight: int) -> object:
    with group.connect() as connection, meter.timed():
        responses = connection.calls(AUTH + "Authenticate", [LOGIN] * group.scaled(24), in_flight)
    return sum(2 in decode(response) for response in responses)


def puts(group: Group, meter: Meter) -> object:
    enable(group)
    requests = [put(b"/app/%d" % index, value_of(index, 256)) for index in range(group.scaled(10_000))]
    with group.connect() as connection:
        token = bytes(decode(connection.call(AUTH + "Authenticate", LOGIN))[2])
        connection.metadata.append(("token", token.decode()))
        with meter.timed(settle=True):
            connection.calls(PUT, requests, IN_FLIGHT)
        return range_digest([connection.call(RANGE, under(b"/app/"))])
