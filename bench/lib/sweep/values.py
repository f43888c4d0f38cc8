"""Incompressible values that are the same in every run."""

from __future__ import annotations

import functools
import random

MIB = 1 << 20


@functools.cache
def noise() -> bytes:
    return random.Random(0).randbytes(8 * MIB)


def value_of(seed: int, size: int) -> bytes:
    """Returns up to 2 MiB. Different seeds below 6 million give different values, so a sort by value has no ties."""
    start = seed * 7919 % (6 * MIB)
    return noise()[start : start + size]
