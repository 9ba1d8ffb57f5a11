"""The options of a node's network are checked before anything listens."""

from typing import Any

import pytest

from dep2p import Node


@pytest.mark.parametrize("name", ["port_mapping", "lossy_paths"])
@pytest.mark.parametrize("value", ["on", True, None])
async def test_a_mistyped_mode_is_refused_and_not_taken_for_off(name: str, value: object) -> None:
    options: dict[str, Any] = {name: value}
    with pytest.raises(ValueError, match=name):
        async with Node.open(**options):
            pass
