"""Plans as JSON, with a line for each actor and step. Unlike a seed, a file outlasts changes of the generator."""

import json
from pathlib import Path

import msgspec

from tests.simulation.plan import Plan

PINNED = Path(__file__).with_name("pinned")
"""Plans that have shown a fault. `make test-all` runs each file, and `make test-long` those in long/."""


def read_plan(path):
    return msgspec.json.decode(path.read_bytes(), type=Plan)


def write_plan(plan, path):
    fields = []
    for name, value in msgspec.to_builtins(plan).items():
        text = json.dumps(value)
        if name in ("senders", "readers", "steps"):
            text = "[" + ",".join(f"\n  {json.dumps(each)}" for each in value) + "]"
        fields.append(f'"{name}": {text}')
    path.write_text("{" + ",\n ".join(fields) + "}\n")
