"""How well a report names planted faults: ``python -m tests.spark_analytics.planted_faults [FAULT…]``."""

import argparse
import logging
import tempfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from dep2p.spark_analytics.api import analyze
from tests.spark_analytics.planted_realm import FAR_SIDE, NAMES, trace_realm

SEEDS = (1, 2, 3)
HEALTHY_SEEDS = range(1, 11)
ATTACKS = {
    *("graft-flood", "prune-flood", "ihave-flood", "iwant-flood", "misbehaving", "broken-promises", "withholding"),
    *("censorship", "surrounding", "eclipse"),
}


class Fault(NamedTuple):
    """``at_fault``: the members that a finding may be about. A report is right if, for each of ``named``, a finding of
    one of the ``kinds`` has all its words."""

    plants: dict[str, tuple[str, ...]]
    at_fault: tuple[str, ...]
    kinds: str
    named: tuple[str, ...]


def _at(member, plant, kinds, words="", **more):
    return Fault({plant: (member,), **more}, (member,), kinds, (f"{member} {words}",))


_OUTAGE = "cut-off silent stalled lossy slow slow-receiver slow-publisher lossy-publisher"
_TWO = ("ivy", "juniper")
FAULTS = {
    "clock-off": _at("cedar", "clock-off", "clock"),
    "clock-jump": _at("birch", "clock-jump", "clock"),
    "flap": _at("ivy", "flap", "cut-off"),
    "crash": _at("elm", "crash", "down"),
    "crash-loop": _at("hazel", "crash-loop", "restarted"),
    "publisher-crash-loop": _at("cedar", "crash-loop", "restarted"),
    "restart": _at("ash", "restart", "restarted"),
    "rolling-restart": Fault({"rolling-restart": NAMES}, NAMES, "restarted", ("",)),
    "pause": _at("elm", "pause", "silent"),
    "stall": _at("elm", "stall", _OUTAGE),
    "network-stall": Fault({"network-stall": NAMES}, (), "partition stalled", ("",)),
    "slow-link": _at("ivy", "slow-link", _OUTAGE),
    "partition": Fault({"partition": FAR_SIDE}, FAR_SIDE, "partition", (" ".join(FAR_SIDE),)),
    "lasting-partition": Fault({"lasting-partition": ("elm", "ivy")}, ("elm", "ivy"), "partition", ("elm ivy",)),
    "no-mesh": _at("ivy", "no-mesh", "slow lossy no-mesh"),
    "wrong-topic": _at("juniper", "typo", "unread-topic", "nwes news"),
    "slow-reader": _at("juniper", "reads-slowly", "slow-subscriber backlog"),
    "overrun-reader": _at("juniper", "reads-slowly", "slow-subscriber", **{"small-buffer": ("juniper",)}),
    "failing-handler": _at("dogwood", "orders-fail", "lost-messages discarded"),
    "hung-handler": _at("elm", "jobs-hang", "unacknowledged", "jobs"),
    "slow-handler": _at("dogwood", "orders-slow", "unacknowledged", "orders"),
    "wrong-validator": _at("ivy", "rejects-all", "rejecting", "news"),
    "two-wrong-validators": Fault({"rejects-all": _TWO}, _TWO, "rejecting", _TWO),
    "validator-against-one": _at("ivy", "rejects-birch", "rejecting", "news"),
    "unsteady-validator": _at("ivy", "rejects-some", "rejecting", "news"),
    "slow-validator": _at("ivy", "validates-slowly", "slow slow-receiver"),
    "request-flood": _at("juniper", "flood", "failing-requests", "price limit"),
    "slow-service": _at("ginkgo", "stock-slow", "failing-requests", "stock time"),
    "failing-service": _at("ginkgo", "stock-fails", "failing-requests", "stock handler"),
    "wrong-service-name": _at("ivy", "wrong-name", "failing-requests", "stokc handler"),
    "hung-topic-handler": _at("fir", "orders-hang", "unacknowledged", "orders"),
    "hung-one-of-many": _at("fir", "orders-hang", "unacknowledged", "orders", **{"reads-orders": NAMES[2:]}),
    "hang-and-restart": Fault(
        {"jobs-hang": ("elm",), "restart": ("birch",)}, ("elm", "birch"), "unacknowledged", ("elm jobs",)
    ),
    "junk": _at("cedar", "junk", "misbehaving", **{"rejects-junk": tuple(set(NAMES) - {"cedar"})}),
}
HEALTHY = Fault({}, (), "", ())
NOT_NAMED = {"network-stall", "no-mesh", "slow-reader"}
"""The faults whose cause a report does not name on every seed."""


class Verdict(NamedTuple):
    """``outcome``: right, partly (some alarm, but not the cause) or missed. ``blamed``: healthy members."""

    outcome: str
    blamed: set[str]


def judge(fault, report):
    """Judge a report. A finding blames its subject, and that of an attack all its peers, even a faulty one."""
    names = dict(report.tables["members"][["node", "member"]].to_numpy().tolist())
    alarms = [each for each in report.findings if each.level != "note"]
    blamed = {names.get(each.subject) for each in alarms} - {None, *fault.at_fault}
    for each in alarms:
        if each.kind in ATTACKS:
            accused = {names.get(peer, peer) for peer in each.evidence.get("peers", [each.subject])}
            blamed |= accused - set(fault.at_fault if each.kind in fault.kinds.split() else ())
    texts = [each.text for each in report.findings if each.kind in fault.kinds.split()]
    is_named = all(any(all(word in text for word in words.split()) for text in texts) for words in fault.named)
    if fault is HEALTHY:
        return Verdict("missed" if alarms else "right", blamed)
    return Verdict("right" if is_named else "partly" if alarms else "missed", blamed)


def traces_of(name, seed, folder):
    """Return the traces of a run. Those that are in the folder are used again."""
    traces = folder / f"{name}-{seed}"
    if not traces.exists():
        unfinished = Path(tempfile.mkdtemp(dir=folder))
        trace_realm(unfinished, FAULTS.get(name, HEALTHY).plants, seed)
        unfinished.rename(traces)
    return traces


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", nargs="*", default=[*FAULTS, "healthy"])
    parser.add_argument("--seeds", type=int, nargs="+")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the traces here, and use those that are")
    parser.add_argument("--verbose", action="store_true", help="print each finding")
    given = parser.parse_args()
    logging.disable()
    print("| fault | right | partly | missed | healthy members blamed |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as scratch:
        for name in given.faults:
            fault, counts = HEALTHY if name == "healthy" else FAULTS[name], Counter()
            for seed in given.seeds or (HEALTHY_SEEDS if fault is HEALTHY else SEEDS):
                report = analyze(traces_of(name, seed, given.keep or Path(scratch)))
                verdict = judge(fault, report)
                counts.update({verdict.outcome: 1, "blamed": len(verdict.blamed)})
                for each in report.findings if given.verbose else ():
                    print(f"  {seed} {each.level} {each.kind}: {each.text}")
            print("|", name, *(f"| {counts[key]}" for key in ("right", "partly", "missed", "blamed")), "|", flush=True)


if __name__ == "__main__":
    main()
