"""What ``dep2p outbox replay`` says of the messages that it leaves out."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from tests.cli.conftest import ANN, BOB


@pytest.mark.parametrize("chosen", [ANN, BOB])
def test_an_expired_command_for_a_replaced_member_is_named_by_either_id(cli, fake, chosen):
    lost = SimpleNamespace(items=[SimpleNamespace(id="1", peer=ANN, successor=BOB)])
    fake.outbox = SimpleNamespace(listing=AsyncMock(return_value=lost), replay=AsyncMock(return_value=0))
    assert "but not 1 whose --ttl has ended" in cli("outbox", "replay", "--peer", chosen).err
