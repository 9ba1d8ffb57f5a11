"""The named actions, workloads and rules, and the table of those that the product does not pass yet. Pure."""

from collections.abc import Callable
from random import Random
from typing import NamedTuple

from tests.simulation import actions, bounds, days, gateways, moving_channel, slow_days, transient, workloads
from tests.simulation.draft import Draft
from tests.simulation.plan import LARGE_TOPOLOGIES, TOPOLOGIES, plan_of
from tests.simulation.restarts import long_deploy
from tests.simulation.scripts import scripts

NOT_PASSED = {
    "short-memories": "a node repeats a message whose id it has forgotten",
}
"""`make test-all` and `make simulate` leave these out. Delete a row when `--with NAME --seeds 50` passes."""

RULES = {
    "exact-removal": "A removal excuses only the messages that were still on their way.",
    "exact-gaps": "The gaps of a durable name count all that it has lost.",
    "counted-losses": "Losses beyond the list of failed messages are still counted.",
    "true-age": "Setting the clock of a running node does not age a message.",
    "no-false-gap": "A gap counts only messages that its reader lacks, or that their author gave up unconfirmed.",
    "no-false-loss": "A listed loss is one that a reader has suffered.",
    "clean-restart": "Stopping a daemon repeats nothing that a reader had finished.",
    "independent-readers": "An accepted message never waits for another reader.",
    "prompt-acceptance": "A publisher is held up or refused only by its own machine, or at a bound of its own readers.",
    "any-holder": "A message outlasts its author's absence if another member was up to take it.",
    "seats": "A service that is back within five minutes, or a shorter run within one, gets its backlog.",
    "true-failures": "A receipt raises only if a reader lacks its message, or its own daemon has restarted.",
}
"""A rule holds for every plan. While it is in `NOT_PASSED`, it holds only for a plan that has it as an option."""


class Feature(NamedTuple):
    add_to: Callable[[Draft], None]
    topologies: tuple[str, ...] = TOPOLOGIES
    rules: tuple[str, ...] = ()
    """The rules without which it would show nothing."""
    share: float = 0.0
    """For a habit of ordinary days, the part of all plans that has it beside its other features."""


FEATURES = {
    # These three come first, so that the others can avoid their machines.
    "restore": Feature(actions.restore),
    "retire": Feature(actions.retire, rules=("exact-removal",)),
    "replace": Feature(actions.replace_member),
    "retire-site": Feature(actions.retire_site),
    "offline-install": Feature(actions.install_offline),
    "first-publish": Feature(actions.publish_at_first_start),
    "add-capture": Feature(actions.add_capture),
    "move-capture": Feature(actions.move_capture),
    "delete-capture": Feature(actions.delete_capture),
    "rights": Feature(actions.change_rights),
    "replay": Feature(actions.replay),
    "deploy": Feature(actions.deploy),
    "unsubscribe": Feature(actions.unsubscribe, rules=("no-false-loss",)),
    "stale-clock": Feature(actions.set_stale_clock, rules=("true-age",)),
    "groups": Feature(workloads.groups),
    "raising": Feature(workloads.raising_handlers),
    "retention": Feature(workloads.retention),
    "neighbours": Feature(workloads.neighbours, rules=("independent-readers", "prompt-acceptance")),
    "one-copy": Feature(workloads.one_copy, rules=("prompt-acceptance",)),
    "laptop": Feature(workloads.laptop, rules=("prompt-acceptance",)),
    "large-backlog": Feature(workloads.large_backlog),
    "many-losses": Feature(workloads.many_losses, rules=("counted-losses",)),
    "lower-limit": Feature(workloads.lower_limit),
    "returning-uplink": Feature(workloads.returning_uplink, ("leaves",), ("prompt-acceptance",)),
    "alarm": Feature(workloads.alarm),
    "seldom-together": Feature(workloads.seldom_together, ("equals",), ("any-holder",)),
    "site-traffic": Feature(workloads.site_traffic, ("leaves", "nat")),
    "mesh": Feature(workloads.mesh, ("crowd",)),
    "bridge": Feature(workloads.bridge),
    "moving-channel": Feature(moving_channel.add_to, ("equals", "leaves", "nat")),
    "fifo-worker": Feature(moving_channel.add_fifo_worker, share=0.12),
    # These two change what the others have added.
    "many-topics": Feature(workloads.many_topics),
    "mqtt3": Feature(workloads.mqtt3),
    "old-members": Feature(workloads.old_members),
    "moving-name": Feature(workloads.moving_name),
    "small-batches": Feature(bounds.shrink_pacing),
    "short-memories": Feature(bounds.shrink_deciding),
    "slower-program": Feature(days.slower_program, rules=("seats",), share=0.25),
    "twin-programs": Feature(days.twin_programs, rules=("seats",), share=0.05),
    "paused-deploy": Feature(days.paused_deploy, rules=("seats",), share=0.2),
    "overlapping-deploy": Feature(days.overlapping_deploy, share=0.1),
    "added-worker": Feature(days.added_worker, share=0.1),
    "hung-program": Feature(days.hung_program, rules=("seats",), share=0.05),
    "slow-handler": Feature(days.slow_handler, rules=("true-failures",), share=0.1),
    "concurrent-handler": Feature(days.concurrent_handler, share=0.15),
    "database-outage": Feature(days.database_outage, share=0.3),
    "scripts": Feature(scripts, rules=("seats",), share=0.08),
    "loop": Feature(workloads.loop, share=0.1),
    "transient": Feature(transient.add_to, share=0.1),
    "first-message": Feature(days.first_message, rules=("seats",), share=0.15),
    "newcomers": Feature(gateways.newcomers, rules=("seats",), share=0.08),
    "table-changes": Feature(gateways.table_changes, share=0.6),
    "asking-device": Feature(days.asking_device, share=0.05),
    "long-deploy": Feature(long_deploy, rules=("seats",), share=0.06),
    # These change the steps of all the others.
    "patient-operator": Feature(days.patient_operator, share=0.7),
    "reboots": Feature(days.reboots, rules=("seats",), share=0.9),
    "calm-day": Feature(days.calm_day, share=0.08),
    "slow-day": Feature(slow_days.slow_day, rules=("seats",), share=0.04),
    "defaults": Feature(days.defaults, share=0.5),
    # It comes last, because it leaves out the plans that need a realm without a ledger.
    "first-rotation": Feature(actions.rotate_first, rules=("exact-removal",), share=0.2),
}
NAMES = (*FEATURES, *RULES)
PASSED = tuple(each for each in NAMES if each not in NOT_PASSED)
assert set(NOT_PASSED) <= set(NAMES)


def rules_of(plan, machines):
    """Return the rules for what passes between some machines."""
    if not set(machines).isdisjoint(plan.old_machines):  # they have the guarantees of their own release
        return set()
    return {each for each in RULES if each in PASSED or each in plan.options}


def featured_plan_of(seed, wanted=(), allowed=PASSED, topologies=None):
    """Draw a plan with the ``wanted`` features, or else with habits and up to two others of the ``allowed`` ones."""
    names = [each for each in wanted if each in FEATURES]
    if not names and not topologies:
        occasional = [name for name, each in FEATURES.items() if name in allowed and not each.share]
        # Each has its own rank, so that allowing one more changes few seeds.
        ranked = sorted(occasional, key=lambda name: Random(f"rank {name} {seed}").random())
        names = ranked[: Random(f"features {seed}").choice([0, 1, 1, 2, 2])]
        if "old-members" in names or not _topologies_for(names):
            del names[1:]
        habits = [
            name
            for name, each in FEATURES.items()
            if name in allowed and Random(f"habit {name} {seed}").random() < each.share
        ]
        if "old-members" not in names:
            names = habits if "calm-day" in habits else names + habits
    if not (topologies := topologies or _topologies_for(names)):
        raise ValueError(f"no topology fits all of {', '.join(names)}")
    draft = Draft(plan_of(seed, topologies=topologies))
    for name, feature in FEATURES.items():
        if name in names:
            draft.rng = Random(f"{name} {seed}")
            feature.add_to(draft)
            draft.add_options(name, *feature.rules)
    draft.add_options(*(each for each in RULES if each in NOT_PASSED and each in (*wanted, *allowed)))
    return draft.plan


def _topologies_for(names):
    first, *others = [FEATURES[name].topologies for name in names if not FEATURES[name].share] or [TOPOLOGIES]
    return [each for each in first if all(each in other for other in others)]


def plans_having(seeds, words, wanted=(), allowed=PASSED):
    """Yield the plans of those seeds that have all the words among their features. ``kill,stop`` stands for either."""
    large = [each for each in LARGE_TOPOLOGIES if each in ",".join(words).split(",")]
    for plan in (featured_plan_of(seed, wanted, allowed, large) for seed in seeds):
        if all(plan.features.intersection(each.split(",")) for each in words):
            yield plan
