"""What `test_returning_programs.py` shares with other tests."""

from tests.node.delivery.log.log_setup import WEEK_S, numbers

SENT = numbers(5)


async def publish(fleet, bodies):
    for body in bodies:
        await fleet.hub.publish_reliably("a.b", body, ttl_s=WEEK_S)
