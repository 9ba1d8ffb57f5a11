"""Notices a misspelt ``{name}`` in rights, or a foreign wildcard. Both are valid in topics, so neither is refused."""

import re
from collections.abc import Sequence
lazy import logging

from dep2p.cli.framework.command import Invocation
from dep2p.errors.outside_text import one_line
lazy from dep2p.calls import mqtt_hint
lazy from dep2p.protocols.rights.right_set import OWN_NAME


def warn_of_wildcards(run: Invocation, pattern: str) -> None:
    """Warn of an MQTT filter or a glob, and keep the client from printing the same warning."""
    if hint := mqtt_hint.mqtt_filter_hint(pattern):
        logging.getLogger(mqtt_hint.__name__).addHandler(logging.NullHandler())
        run.warn(hint)


def warn_of_placeholders(run: Invocation, rights: Sequence[str] | None) -> None:
    """Warn of each token that has braces and does not stand for the holder's name, and of MQTT filters."""
    for right in ",".join(rights or ()).split(","):
        warn_of_wildcards(run, right.partition(":")[2].strip())
    for token in dict.fromkeys(re.split(r"[.,:\s]", ",".join(rights or ()))):
        if token != OWN_NAME and ("{" in token or "}" in token):
            run.warn(f"{one_line(token)} is taken literally: only {OWN_NAME} between dots stands for the holder's name")
