"""What `test_real_queues.py` shares with other tests."""

import subprocess

from tests.cli.real_daemons_setup import DEP2P, Person


def completed(person: Person, line: str) -> list[str]:
    """What a shell offers for the last word."""
    words = {"_DEP2P_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": str(len(line.split(" ")) - 1)}
    done = subprocess.run(DEP2P, env=person.environment | words, capture_output=True, text=True, timeout=60)
    assert not done.stderr, done.stderr
    return done.stdout.split()
