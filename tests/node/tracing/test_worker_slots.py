"""A broker tells from a worker's concurrency when each prefetched job began."""

from dep2p.node.queues.worker_slots import WorkerSlots


def slots_with(concurrency, *order_keys):
    slots = WorkerSlots(concurrency)
    for number, key in enumerate(order_keys):
        slots.deliver((0, number), key, 0)
    return slots


def test_a_job_begins_when_a_handler_is_free():
    slots = slots_with(2, None, None, None, None)
    assert [slots.settle((0, job), at_s) for job, at_s in [(1, 1), (2, 3), (0, 4), (3, 8)]] == [1, 2, 4, 5]


def test_the_jobs_of_one_key_run_one_at_a_time():
    slots = slots_with(2, "a", "a", "b")
    assert [slots.settle((0, job), at_s) for job, at_s in [(2, 1), (0, 3), (1, 4)]] == [1, 3, 1]


def test_a_job_that_never_began_has_no_time_and_one_that_has_left_frees_its_handler():
    slots = slots_with(1, None, None, None)
    assert slots.settle((0, 1), 1) is None
    slots.keep_only({(0, 2)}, 2)
    assert (slots.settle((0, 2), 5), len(slots)) == (3, 0)
