"""What a push consumer's core does with a message that was told to stop, or that comes again after tries here."""

from dep2p.protocols.queues.clients.lease_proof import LeaseProof
from dep2p.protocols.queues.clients.push_consumer import Outcome
from dep2p.protocols.queues.wire.frames import Settle
from tests.protocols.queues.clients.push_consumer_setup import arrivals, make, outcome, started


def stopped(core, patience_s=0.0):
    (entry,) = started(core.arrived(arrivals("a"), 0.0))
    entry.was_told_to_stop, entry.patience_s = True, patience_s
    assert outcome(core.handled(entry, Outcome.DONE, 1.0)) == [(1, Settle.RELEASE, False)]
    return entry


def test_a_stopped_run_shows_but_does_not_count_even_if_the_broker_ignores_it():
    core = make(attempts_max=2)
    stopped(core)
    (entry,) = started(core.arrived(arrivals("a"), 1.0))
    assert entry.attempts == 2
    assert not outcome(core.handled(entry, Outcome.FAILED, 1.0, delay_s=1.0))
    assert started(core.on_time(2.0)) == [entry]
    assert outcome(core.handled(entry, Outcome.FAILED, 2.0)) == [(1, Settle.REJECT, True)]


def test_only_a_false_alarm_earns_patience():
    for is_lost in (False, True):
        core = make()
        released = stopped(core, patience_s=50.0)
        if is_lost:
            core.release_refused(released)
        (entry,) = started(core.arrived(arrivals("a"), 1.0))
        assert LeaseProof(30.0).is_in_doubt(entry, 30.0) is is_lost


def test_a_retry_keeps_its_time_and_number_over_a_lost_connection():
    core = make(attempts_max=9)
    (entry,) = started(core.arrived(arrivals("a"), 0.0))
    core.handled(entry, Outcome.FAILED, 0.0, delay_s=1.0)
    core.on_time(1.0)
    core.handled(entry, Outcome.FAILED, 1.0, delay_s=20.0)
    core.lost_all(2.0)
    assert not started(core.arrived(arrivals("a"), 3.0))
    assert [each.attempts for each in started(core.on_time(21.0))] == [3]


def test_a_seek_forgets_a_retry():
    core = make()
    (entry,) = started(core.arrived(arrivals("a"), 0.0))
    core.handled(entry, Outcome.FAILED, 0.0, delay_s=20.0)
    assert [each.attempts for each in started(core.arrived(arrivals("a"), 3.0))] == [1]


def test_one_touch_proves_the_lease_for_all_messages_that_wait():
    core, proof = make(concurrency=3), LeaseProof(30.0)
    for entry in started(core.arrived(arrivals("a", "b", "c"), 0.0)):
        core.handled(entry, Outcome.FAILED, 0.0, delay_s=25.0)
    (touched,) = proof.to_touch(core.queues.values(), 20.0)
    core.proven(touched, 20.0)
    assert not proof.to_touch(core.queues.values(), 21.0)
    assert [proof.is_in_doubt(each, 25.0) for each in started(core.on_time(25.0))] == [False] * 3
