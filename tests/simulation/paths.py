"""Which faults lie between some machines, and for how long each may hold a message up. Pure."""

import math
from functools import cache
from itertools import combinations

from tests.simulation.plan import LARGE_TOPOLOGIES, NETWORK_FAULTS

NEWS_S = 5.0
"""The time that a message, a subscription or a confirmation gets to arrive while nothing is broken."""
HEALING_S = 60.0


class Paths:
    def __init__(self, history):
        self._plan, self._faults = history.plan, history.faults
        self._outages = cache(self._outages)

    def during(self, from_s, until_s=math.inf, kinds=None):
        found = (each for each in self._faults if each.began_s <= until_s and from_s <= each.ended_s)
        return [each for each in found if kinds is None or each.step.kind in kinds]

    def due_s(self, places, at_s, within_s=NEWS_S, *, have_met=False):
        """Return by when something that starts at ``at_s`` has passed between ``places``: machines and actors' names.

        A pair of a name and a kind of fault stands for only those faults of that actor.
        ``have_met``: the machines are connected already, so leaves on one LAN can do without a hub.
        """
        due_s = at_s + within_s
        for from_s, until_s in self._outages(frozenset(places), have_met):
            if from_s <= due_s and at_s <= until_s:
                due_s = max(due_s, until_s + within_s)
        return due_s

    def is_broken(self, places, from_s, until_s):
        return any(began_s <= until_s and from_s <= end_s for began_s, end_s in self._outages(frozenset(places), False))

    def broken_since_s(self, places, at_s):
        """Return since when faults have kept ``places`` apart at ``at_s``, or infinity if none does."""
        since_s = math.inf
        for began_s, end_s in reversed(self._outages(frozenset(places), False)):
            if began_s <= min(since_s, at_s) <= end_s:
                since_s = began_s
        return since_s

    def longest_disturbance_s(self, machines, from_s, until_s):
        """Return the longest time in a period for which new faults have kept some of these machines from each other.

        Members need some time to meet again after a fault, which grows with its length up to `HEALING_S`.
        """
        between, longest_s, start_s, end_s = self._between(machines), 0.0, -math.inf, -math.inf
        for fault in sorted(self.during(from_s - HEALING_S, until_s), key=lambda each: each.began_s):
            hit = self._hit(fault.step)
            is_new = fault.began_s >= from_s or fault.step.kind in ("one-way", "thin-link", "full-disk")
            if hit & between or (hit & machines and is_new) or fault.step.kind == "absence":
                start_s = start_s if fault.began_s <= end_s else max(from_s, fault.began_s)
                end_s = max(end_s, fault.ended_s + min(HEALING_S, (fault.ended_s - fault.began_s) / 2))
                longest_s = max(longest_s, min(end_s, until_s) - start_s)
        return longest_s

    def _outages(self, places, have_met):
        machines = {each for each in places if isinstance(each, int)}
        between, found = self._between(machines), []
        for fault in self._faults:
            step, began_s, healed_s = fault.step, fault.began_s, fault.ended_s + HEALING_S
            if step.kind in ("small-disk", "replay", "overlap", "script"):
                continue
            if step.kind == "install":
                began_s = -math.inf
            if step.actor:
                found += [(began_s, healed_s)] * (step.actor in places or (step.actor, step.kind) in places)
            elif step.kind in NETWORK_FAULTS and len(machines) == 1:
                continue
            elif self._hit(step) & machines:
                found.append((began_s, healed_s))
            elif self._hit(step) & between:
                found.append(
                    (began_s, began_s + HEALING_S if self._has_detour(machines, fault, have_met) else healed_s)
                )
            if step.kind == "absence":  # its leaps pause every machine
                found.append((began_s + step.lasts_s, healed_s))
        return sorted(found)

    def _hit(self, step):
        return set() if step.actor else set(range(self._plan.hubs)) if step.kind == "uplink" else {step.machine}

    def with_relays(self, machines):
        """Return these machines and those between them."""
        return machines | self._between(machines)

    def _between(self, machines):
        """Return the machines that may relay for these, or be the hub of one."""
        plan = self._plan
        if plan.topology in LARGE_TOPOLOGIES or any(plan.is_hidden(each) or plan.is_leaf(each) for each in machines):
            dialable = {each for each in range(plan.machines) if not plan.is_hidden(each) and not plan.is_leaf(each)}
            return dialable if len(machines) > 1 else set()
        return set()

    def _has_detour(self, machines, fault, have_met):
        """Whether the machines need only notice that one between them has failed."""
        plan = self._plan
        if fault.step.kind == "thin-link":  # it goes on working
            return False
        # Members that have restarted during its previous outage had no time to meet, if this one follows at once.
        recent = self.during(fault.began_s - HEALING_S, fault.began_s)
        since_s = min(
            [fault.began_s, *(each.began_s for each in recent if self._hit(each.step) & self._hit(fault.step))]
        )
        overlapping = self.during(since_s - HEALING_S, fault.ended_s)
        failed = set().union(*(self._hit(each.step) for each in overlapping))
        working = self._between(machines) - failed
        if not working and not (have_met and not failed & machines):
            return False
        return all(plan.are_adjacent(*pair) or working & set(plan.relays(*pair)) for pair in combinations(machines, 2))
