"""What `test_real_restarts.py` shares with other tests."""

from tests.cli.real_daemons_setup import Person


def restart(ann: Person, number: int) -> None:
    ann.kill(number)
    ann.start()
