"""What `test_real_pubsub.py` shares with other tests."""

import json

from tests.cli.real_daemons_setup import Person, wait_for


def subscribed(publisher: Person, topic: str, *readers: Person) -> None:
    """Wait until the publisher knows that they read the topic."""
    wanted = {reader.peer_id for reader in readers}

    def known() -> bool:
        done = publisher.run("topic", "peers", topic, "--json", expect=None)
        return done.returncode == 0 and wanted <= set(json.loads(done.stdout)["peers"])

    wait_for("the subscriptions' announcement", known)
