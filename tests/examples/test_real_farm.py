"""examples/farm.py with a worker that is lost in the middle of a job."""

import hashlib
import signal
from contextlib import closing

import pytest

from tests.examples.programs import Program, wait_for

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]


@pytest.mark.long
@pytest.mark.parametrize("lost", ["program", "daemon", "frozen"])
def test_the_job_of_a_lost_worker_goes_to_another(team, tmp_path, lost, request):
    paths = [tmp_path / "a.raw", tmp_path / "b.raw"]
    with (
        closing(Program(team.bob, "farm", "work", ready="working")) as doomed,
        closing(Program(team.ann, "farm", "render", *paths)) as caller,
    ):
        wait_for("the first job", lambda: doomed.said("rendering"))
        if lost == "program":
            doomed.end(signal.SIGKILL)
        elif lost == "daemon":
            team.bob.restart(signal.SIGKILL)
        else:
            team.bob.daemon.process.send_signal(signal.SIGSTOP)
            request.addfinalizer(lambda: team.bob.restart(signal.SIGKILL))
        with closing(Program(team.eve, "farm", "work", ready="working")):
            wait_for("the loss", lambda: caller.said("again") or caller.errors)
            assert caller.wait() == 0, caller.errors
    for path in paths:
        with path.open("rb") as file:
            for frame in range(100):
                expected = hashlib.shake_128(f"{frame} {path.name}".encode()).digest(1_000_000)
                assert file.read(1_000_000) == expected
            assert not file.read()
        path.unlink()
