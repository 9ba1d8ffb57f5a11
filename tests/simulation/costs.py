"""The rules on what delivery may cost in disk space and traffic. Each yields the kinds and texts of breaches. Pure."""

from tests.simulation.plan import SMALL_MESH

IDLE_STORE_BYTES = 16_000_000
METERED_BYTES = 300_000
_OVERHEAD = 0.5
"""The part of a metered message that headers and background traffic may add."""


def large_stores(plan, events):
    """A machine that only publishes has nothing to keep once its readers have everything."""
    for event in events:
        actors = [
            each
            for each in plan.actors.values()
            if event.who in each.machines or (each.has_peer and event.who == each.peer)
        ]
        if (
            event.detail > IDLE_STORE_BYTES
            and actors
            and all(each in plan.senders and each.channel.startswith("topic") for each in actors)
        ):
            yield "large store", f"machine {event.who} keeps {event.detail // 10**6} MB with an empty outbox"


def wasted_traffic(plan, events):
    """Each event has the bytes that each machine has sent and received for one message in a quiet realm."""
    for event in events:
        sender = plan.actors[event.who]
        readers = {each.machine for each in plan.readers if each.channel == sender.channel}
        for number, (sent, received) in event.detail.items():
            limits = {}
            if "mesh" in plan.options:
                limits["uploads of a member"] = sent, SMALL_MESH["d_hi"]
            if plan.is_hidden(number) and number == sender.machine:
                limits["uploads of a site"] = sent, 1 if plan.is_leaf(number) else plan.hubs
            if plan.is_leaf(number):
                limits["downloads of a leaf"] = received, int(number in readers)
            for name, (size, copies_max) in limits.items():
                if (copies := size / METERED_BYTES) > copies_max + _OVERHEAD:
                    yield (
                        f"traffic: {name}",
                        f"{sender.name} costs machine {number} {copies:.1f} copies, not {copies_max}",
                    )
