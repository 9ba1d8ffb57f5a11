"""The calendar simulation: a few seeds, and proof that each of its rules can fail.

`python -m tests.simulation.calendar --first SEED --seeds 1 --members 6 --episodes 6 --verbose` shows one seed.
"""

from dataclasses import replace

import pytest

from dep2p.node.realm.ledger.governance import Governance
from dep2p.protocols.realm.ledger.signer import LedgerSigner
from tests.simulation.calendar.__main__ import main
from tests.simulation.calendar.model import RealmModel
from tests.simulation.calendar.plan import DAY_S, FOUNDER, YEARS_S, Calendar, Episode, Step, plan
from tests.simulation.calendar.simulation import run_calendar
from tests.simulation.hosts import MachineHost

MEMBERS = 6


def episode(days, *awake, **more):
    return Episode(days * DAY_S, starts_s=dict.fromkeys(awake, 0.0), endings=dict.fromkeys(awake, "shutdown"), **more)


def broken_rules(*episodes, is_governed=False):
    return {each.rule for each in run_calendar(Calendar(MEMBERS, is_governed, list(episodes)), 0).violations}


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(4))
def test_a_realm_keeps_its_promises_for_two_years(seed):
    outcome = run_calendar(plan(seed, MEMBERS, 6), seed)
    assert outcome.violations == []
    assert outcome.counts["pairs"] > 6


@pytest.mark.long_except("after they have expired")
@pytest.mark.parametrize("counts_sleep", [False, True], ids=["with records", "after they have expired"])
def test_a_member_that_has_waited_at_a_new_address_meets_a_late_one_within_a_minute(counts_sleep):
    """Only the early one can dial, and the wait for witnesses takes half of the minute."""
    ending = "suspend" if counts_sleep else "shutdown"
    episodes = [Episode(0.0, starts_s={3: 0.0}, endings={3: ending})]
    for late_s in range(100, 180, 10):
        starts_s, endings = {3: 0.0, 4: late_s}, {3: ending, 4: "shutdown"}
        episodes.append(Episode(1.2 * DAY_S, counts_sleep, moved=[3], starts_s=starts_s, endings=endings))
    assert broken_rules(*episodes, is_governed=True) == set()


@pytest.mark.parametrize("restored", [2, 3], ids=["the remover", "another member"])
def test_a_restored_member_that_first_hears_of_the_ledger_from_a_removed_one_still_dials_the_others(restored):
    """A removed member holds only its removal and its remover's certificate, and that ledger lists nobody else."""
    assert not broken_rules(
        episode(1, 2, 4, 5, steps=[Step("remove", 5, 2)]),
        episode(1, 2, 5),
        episode(1, restored, 5, restored=[restored], linger_s=60.0),
        episode(1, restored, 4, moved=[restored]),
    )


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_governed", [False, True])
def test_a_leaf_returns_to_its_hub_and_then_refuses_a_member_that_was_removed_meanwhile(is_governed, monkeypatch):
    episodes = [
        episode(1, FOUNDER, 1, steps=[Step("remove", 3)]),
        episode(30, FOUNDER, 5),
        episode(1, 3, 5, linger_s=40.0),
    ]
    calendar = Calendar(MEMBERS, is_governed, episodes, leaves=2)
    outcome = run_calendar(calendar, 0)
    assert outcome.violations == [] and outcome.counts["leaves at hubs"] == 1
    monkeypatch.setattr("dep2p.protocols.realm.ledger.excerpt.LeafWatch.owed", lambda *_: [])
    assert {each.rule for each in run_calendar(calendar, 0).violations} == {"no hub"}


@pytest.mark.long
def test_check_fails_at_a_leaf_that_has_only_the_address_of_a_removed_member():
    calendar = plan(93, 20, 12, 6)
    assert run_calendar(replace(calendar, episodes=calendar.episodes[:2]), 93).violations == []


def test_a_hub_with_only_a_leaf_goes_on_dialing_full_members_that_it_has_never_met():
    calendar = plan(184, 20, 12, 6)
    assert run_calendar(replace(calendar, episodes=calendar.episodes[:1]), 184).violations == []


def test_a_seed_repeats():
    calendar = plan(5, MEMBERS, 2)
    assert run_calendar(calendar, 5) == run_calendar(calendar, 5)


@pytest.mark.parametrize("seed", range(20))
def test_a_calendar_lasts_two_years_and_retires_its_founder(seed):
    episodes = plan(seed, 20, 12).episodes
    assert sum(each.gap_s for each in episodes) == pytest.approx(YEARS_S)
    assert not any(FOUNDER in each.starts_s for each in episodes[6:])


@pytest.mark.parametrize(("is_governed", "rule"), [(False, "apart"), (True, "locked out")])
def test_members_that_do_not_dial_break_a_rule_and_so_does_a_green_check(monkeypatch, is_governed, rule):
    hour = episode(1 / 24, FOUNDER, 4)
    assert broken_rules(hour, is_governed=is_governed) == set()
    monkeypatch.setattr(MachineHost, "keep_connected", lambda *_: None)
    assert broken_rules(hour, is_governed=is_governed) == {rule}
    monkeypatch.setattr("dep2p.daemon.api.monitor.service.attention_of", lambda _: ())
    assert broken_rules(hour, is_governed=is_governed) == {rule, "green"}


def test_an_admin_that_renews_nothing_breaks_a_rule(monkeypatch):
    weekend = episode(3, FOUNDER, 4)
    assert broken_rules(weekend, is_governed=True) == set()
    monkeypatch.setattr(LedgerSigner, "rotate", lambda *_, **__: [])
    assert broken_rules(weekend, is_governed=True) == {"not renewed"}


def test_a_removal_without_effect_breaks_a_rule(monkeypatch):
    async def do_nothing(*_, **__):
        pass

    episodes = episode(1 / 24, FOUNDER, 3, steps=[Step("remove", 4)]), episode(1 / 24, FOUNDER, 4, linger_s=5.0)
    assert broken_rules(*episodes) == set()
    monkeypatch.setattr(Governance, "remove", do_nothing)
    outcome = run_calendar(Calendar(MEMBERS, False, list(episodes)), 0)
    assert {each.rule for each in outcome.violations} == {"returned"}
    assert "day 0: 0 knows of the removal of 4, and admits it" in [each.text for each in outcome.violations]


def test_two_members_that_have_both_moved_need_a_third_to_meet():
    model = RealmModel(MEMBERS, 0.0, is_governed=False)
    model.members[3].place = model.members[4].place = 1
    assert model.groups([3, 4], DAY_S) == []
    assert model.groups([3, 4, 5], DAY_S) == [[3, 4, 5]]


def test_members_whose_certificates_have_ended_need_an_admin_to_meet():
    model = RealmModel(MEMBERS, 0.0, is_governed=True)
    assert model.groups([3, 4], 10 * DAY_S) == [[3, 4]]
    assert model.groups([3, 4], 20 * DAY_S) == []
    assert model.groups([1, 3, 4], 20 * DAY_S) == [[1, 3, 4]]


@pytest.mark.parametrize("arguments", [["--seeds", "0"], ["--members", "4"], ["--episodes", "0"]])
def test_the_command_refuses_a_run_that_would_show_nothing(arguments, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(arguments)
    assert f"error: {arguments[0]} is" in capsys.readouterr().err
