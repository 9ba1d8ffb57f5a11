"""What `test_stalls.py` shares with other tests."""

import pytest

spread_or_not = pytest.mark.parametrize("is_distributed", [False, True])


async def publish_keys(jobs, body, count, **options):
    for number in range(count):
        await jobs.publish(body, key=f"customer {number}", **options)
