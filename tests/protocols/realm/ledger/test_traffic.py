"""What the ends of a ledger link spare each other, and when their differences count."""

from dep2p.protocols.realm.ledger.admission import DISAGREEMENT_S
from dep2p.protocols.realm.ledger.effects import SendLedger
from dep2p.protocols.realm.ledger.messages import LedgerDone, LedgerEntries, LedgerName, LedgerSummary, LedgerWantKeys
from dep2p.protocols.realm.ledger.news import QUIET_S
from dep2p.protocols.realm.ledger.terms import MemberTerms
from dep2p.protocols.realm.marks import LEAF_MARK
from tests.protocols.realm.ledger.leaves_setup import Fleet
from tests.protocols.realm.ledger.world import peer


def sent(effects, kind):
    return [each for each in effects if isinstance(each, SendLedger) and isinstance(each.message, kind)]


def admit_a_member(fleet):
    fleet.kinds.clear()
    fleet.act(0, lambda signer: signer.admit(peer(100), MemberTerms()))


def test_a_new_entry_crosses_each_link_once_and_its_summary_follows_by_the_timer():
    fleet = Fleet()
    added = fleet.nodes[1].counts["ledger_entry_added"]
    admit_a_member(fleet)
    fleet.flush()
    assert fleet.kinds == {LedgerEntries: 2} and fleet.nodes[1].counts["ledger_entry_added"] == added + 1
    changed_at = fleet.now
    fleet.wake(0)
    fleet.flush()
    assert fleet.kinds[LedgerSummary] == 4 and fleet.now == changed_at + QUIET_S


def test_a_member_that_has_just_been_sent_news_does_not_disagree():
    fleet = Fleet()
    fleet.wait(DISAGREEMENT_S)
    admit_a_member(fleet)
    assert not fleet.nodes[0].disagreeing(fleet.now)
    assert fleet.nodes[0].disagreeing(fleet.now + DISAGREEMENT_S + 1) == [peer(1), peer(2)]


def test_a_newcomer_proposes_its_name_once():
    fleet = Fleet()
    fleet.kinds.clear()
    fleet.join(3, 1)
    assert fleet.kinds[LedgerName] == 1


def test_a_peer_with_the_mark_of_a_leaf_gets_no_summary_before_it_has_spoken():
    fleet = Fleet()
    fleet.cut(fleet.join(3, 1))
    assert not sent(fleet.nodes[1].opened(100, peer(3), fleet.time(1), features=[LEAF_MARK]), LedgerSummary)
    assert sent(fleet.nodes[1].opened(101, peer(3), fleet.time(1)), LedgerSummary)


def test_a_hub_that_lacks_a_key_asks_full_members_for_it_and_not_each_leaf():
    fleet = Fleet()
    fleet.join(3, 1)
    fleet.calm()
    fleet.act(0, lambda signer: signer.rotate())
    admin = fleet.nodes[0].ledger
    epoch, to_admin = admin.entries[admin.current_epoch()], min(fleet.wires)
    effects = fleet.nodes[1].received(to_admin, LedgerEntries((epoch.encoded,)), fleet.time(1))
    assert [each.link for each in sent(effects, LedgerWantKeys)] == [to_admin]


def test_a_question_for_keys_that_nobody_has_gets_an_empty_answer():
    fleet = Fleet()
    effects = fleet.nodes[1].received(min(fleet.wires), LedgerWantKeys((bytes(8),)), fleet.time(1))
    assert [each.message.keys for each in effects if isinstance(each, SendLedger)] == [()]


def test_a_part_of_an_answer_changes_nothing_until_its_end():
    fleet = Fleet()
    fleet.restart(2)
    admit_a_member(fleet)
    link = fleet.connect(2, 0)
    waiting = fleet.wires[link].waiting[2]
    while not (waiting and isinstance(waiting[0], LedgerDone)):
        fleet.deliver(*fleet.busy()[-1])
    assert peer(100) in fleet.nodes[2].ledger.certificates and not fleet.nodes[2].grant_of(peer(100))
    fleet.flush()
    assert fleet.nodes[2].grant_of(peer(100))
