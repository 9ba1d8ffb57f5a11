"""Every call that a node and a client share has a test on all openings, and takes the same arguments."""

import inspect
from importlib import import_module
from pathlib import Path

from tests.kinds.openings.shared_calls import shared_calls

OTHER_PARAMETERS = {
    "a daemon takes the options of sessions from its settings": ("Sessions.open", "Sessions.serve", "Sessions.start"),
    "a daemon takes the settings of its trace from [trace]": ("Tracer.start", "Tracer.stop"),
}
TESTED_APART = {"Node.serve"}
"""It ends the node that these tests share. See tests/node/test_serve.py and tests/sync/test_real_shutdown.py."""


def parameters(function):
    return [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]


def test_every_shared_call_has_a_test():
    modules = [import_module(f"tests.kinds.openings.{path.stem}") for path in Path(__file__).parent.glob("test_*.py")]
    covered = {name for module in modules for test in vars(module).values() for name in getattr(test, "covered", ())}
    assert not sorted(shared_calls().keys() - covered - TESTED_APART), (
        "test these in tests/kinds/openings/, and name them in @covers"
    )


def test_shared_calls_have_the_same_parameters_and_defaults():
    different = {
        name
        for name, (ours, theirs) in shared_calls().items()
        if inspect.isfunction(ours) and parameters(ours) != parameters(theirs)
    }
    assert different == {name for names in OTHER_PARAMETERS.values() for name in names}
