"""A pytest plugin that gives each test a realm in memory: ``pytest_plugins = ["dep2p.testing.fixtures"]``.

It has no entry point, because pytest would then rewrite the assertions of every dep2p module that any test imports.
The node's code loads with the first test that uses a fixture.
"""

from collections.abc import AsyncIterator, Iterator
from importlib.util import find_spec
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:  # not `lazy import`: pytest reads each name of a plugin, which would load them
    from dep2p import sync
    from dep2p.client import Client
    from dep2p.testing.memory_realm import MemoryRealm

if TYPE_CHECKING or find_spec("pytest_asyncio") is None:
    from pytest import fixture as async_fixture
else:  # its default mode ignores plain fixtures
    from pytest_asyncio import fixture as async_fixture


@pytest.fixture
def dep2p_realm() -> Iterator["MemoryRealm"]:
    """A new realm in memory. Its methods client() and sync_client() add members."""
    from dep2p.testing.memory_realm import MemoryRealm

    realm = MemoryRealm()
    yield realm
    realm.close()


@async_fixture
async def dep2p_client(dep2p_realm: "MemoryRealm") -> AsyncIterator["Client"]:
    """The asynchronous client of a member of dep2p_realm."""
    async with dep2p_realm.client() as client:
        yield client


@pytest.fixture
def dep2p_sync_client(dep2p_realm: "MemoryRealm") -> "sync.Client":
    """The blocking client of a member of dep2p_realm."""
    return dep2p_realm.sync_client()
