"""Imports the commands that have no `.py` suffix, for their unit tests."""

import importlib.machinery
import importlib.util
from pathlib import Path
from types import ModuleType

BENCH = Path(__file__).resolve().parents[2]


def load(name: str) -> ModuleType:
    """Imports the command `bench/<name>` as a module."""
    loader = importlib.machinery.SourceFileLoader(name, str(BENCH / name))
    spec = importlib.util.spec_from_loader(name, loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    loader.exec_module(module)
    return module
