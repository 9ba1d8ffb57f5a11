"""The simulation must find each of these faults within 200 seeds. Seeds that cannot meet a fault are skipped."""

import pkgutil
from dataclasses import replace
from unittest.mock import patch

import pytest

from dep2p.protocols.delivery.states import DeliveryState
from tests.simulation.contract import breaches_of
from tests.simulation.features import plans_having
from tests.simulation.virtual import simulate


def nothing(*_arguments, **_options):
    return None


async def at_once(*_arguments, **_options):
    return None


def twice(real, *arguments, **options):
    real(*arguments, **options)
    real(*arguments, **options)


def commit_later(real, store, batch):
    """Keep the batch in memory until the next one comes."""
    if (earlier := vars(store).get("unwritten")) is not None:
        real(store, earlier)
    store.unwritten = batch


async def acknowledged(_real, _receipt):
    return DeliveryState.ACKNOWLEDGED


def only_own_values(real, copy, value, source, message, **how):
    if source == copy._keepers.own:
        real(copy, value, source, message, **how)


def same_first_number(real, *arguments, **options):
    arguments = [replace(each, first_seqno=1) if hasattr(each, "first_seqno") else each for each in arguments]
    real(*arguments, **options)


PLANTED = {
    # name: the method, its replacement (which gets the original first), what a seed needs, and the breach
    "acknowledgement before the commit": (
        "storage.sqlite.store.SqliteStore.commit",
        commit_later,
        "put,outbox kill,power-cut",
        ("loss", "false receipt"),
    ),
    "skipped rights check": (
        "protocols.rights.right_set.RightSet.allows",
        lambda *_arguments: True,
        "spy,mqtt-spy",
        ("forbidden",),
    ),
    "unsealed payload": ("protocols.rights.sealing.Sealer.audience_of", nothing, "sealed outsider", ("forbidden",)),
    "ignored removal": ("client.governance.ClientGovernance.remove", at_once, "removal", ("forbidden: removed",)),
    "history lost in a first rotation": (
        "node.realm.ledger.standing.LedgerStanding.predates_ledger",
        nothing,
        "first-rotation removal durable",
        ("loss", "false receipt"),
    ),
    "reused numbers after a restart": (
        "node.pubsub.service.PubSub.__init__",
        same_first_number,
        "publish capture kill,stop,power-cut",
        ("loss", "false receipt", "disorder"),
    ),
    "receipt before the handler": ("client.delivery.ClientReceipt.until_ended", acknowledged, "send", ("receipt",)),
    "unsaved durable position": (
        "node.history.capture.reading.durable.Durable.handled",
        nothing,
        "durable crash,kill,stop",
        ("repeat",),
    ),
    "first retained value wins": (
        "node.history.retained.table.ValueTable.is_news",
        lambda _real, table, value, _now_ms: table.get(value.topic) is None,
        "retain,mqtt-retain",
        ("outdated",),
    ),
    "keepers ignore each other": (
        "node.history.retained.value_copy.ValueCopy.store",
        only_own_values,
        "retain,mqtt-retain",
        ("disagreement: values",),
    ),
    "session left behind by a failover": (
        "protocols.mqtt.failover.Failover.receive",
        nothing,
        "roaming mqtt2",
        ("repeat",),
    ),
    "unpublished will": ("protocols.mqtt.broker.MqttBroker._publish_will", nothing, "unplug", ("outdated status",)),
    "unlisted loss": ("protocols.delivery.lost.LostMessages.add", lambda *_arguments: [], "overflow", ("silent loss",)),
    "doubled gap": ("node.delivery.losses.gaps.GapReports.add", twice, "many-losses program", ("false gap",)),
    "no redial": (
        "host.connections.reconnect.Reconnector.on_event",
        nothing,
        "partition,uplink",
        ("disagreement: members",),
    ),
}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_fault_is_found(name):
    target, fault, needs, words = PLANTED[name]
    real = pkgutil.resolve_name(f"dep2p.{target}")

    def kinds_in(plan):
        kinds = (each.kind for each in breaches_of(simulate(plan)))
        return {kind for kind in kinds if any(word in kind for word in words)}

    for plan in plans_having(range(200), needs.split(), allowed=needs.split()):
        with patch(f"dep2p.{target}", lambda *arguments, **options: fault(real, *arguments, **options)):
            found = kinds_in(plan)
        if found and found - kinds_in(plan):
            print(f"seed {plan.seed}: {sorted(found)}")
            return
    pytest.fail("no seed found it")
