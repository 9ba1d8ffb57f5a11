"""For how long a channel expects its worker back."""

import pytest

from dep2p.protocols.queues.attendance import DEPLOY_S, PAUSE_MAX_S, Attendance, decode_attendance, encode_attendance

START_S = 1_800_000_000


@pytest.mark.parametrize(
    ("stays", "finished", "allowed_s"),
    [
        pytest.param([(0, 5)], 1, DEPLOY_S, id="first run"),
        pytest.param([(0, 5), (105, 110)], 1, 250, id="cron"),
        pytest.param([(0, 5), (105, 110), (111, 120)], 1, 240, id="two workers of one cron minute"),
        pytest.param([(0, 5), (900, 905)], 1, PAUSE_MAX_S, id="slow cron"),
        pytest.param([(0, 5), (3_600, 3_605)], 1, DEPLOY_S, id="hourly"),
        pytest.param([(0, 5), (105, 900)], 1, DEPLOY_S, id="a service after an outage"),
        pytest.param([(0, 5), (105, 110)], 0, DEPLOY_S, id="crashes at each start"),
    ],
)
def test_the_allowed_pause_follows_the_workers_habit(stays, finished, allowed_s):
    attendance = Attendance()
    for came_s, left_s in stays:
        attendance.arrive(START_S + came_s, 0)
        attendance.leave(START_S + left_s, finished, has_backlog=True)
    restored = decode_attendance(encode_attendance({7: attendance}))[7]
    end_s = START_S + stays[-1][1] + allowed_s
    assert [restored.expects_worker(at_s) for at_s in (end_s - 1, end_s, end_s - 86_400)] == [True, False, False]


def test_a_damaged_note_expects_nobody():
    assert decode_attendance(b"\xc1") == {}
