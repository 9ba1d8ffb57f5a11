"""The blocking client's view of values is a mapping."""

from collections.abc import Mapping

import pytest

from dep2p import Realm
from dep2p.sync import Client


@pytest.mark.real
def test_a_blocking_view_is_a_mapping_with_changes():
    with Client.embedded(Realm.generate("shop"), listen=[]) as client:
        prices = client.values("prices", int)
        prices.set("tea", 120)
        with prices.follow() as view:
            assert isinstance(view, Mapping) and view == {"tea": 120} == dict(view)
            assert (view["tea"], view.get("jam", 0), len(view), "jam" in view, view.is_current) == (
                120,
                0,
                1,
                False,
                True,
            )
            prices.delete("tea")
            assert next(iter(view.changes())).is_deleted
            assert not view
